import com.google.gson.Gson;
import com.google.protobuf.ByteString;
import holdfast.v1.Cache;
import holdfast.v1.CacheServiceGrpc;
import holdfast.v1.CacheServiceGrpc.CacheServiceBlockingStub;
import io.grpc.EquivalentAddressGroup;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.MetadataUtils;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.SecureRandom;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicReference;

/** Stores each line of standard input in Holdfast, reads it back and watches the changes. */
public final class Example {
  static final String PREFIX = "example/java/";
  static final Metadata.Key<byte[]> TOKEN = Metadata.Key.of("holdfast-token-bin", Metadata.BINARY_BYTE_MARSHALLER);
  static final Metadata.Key<String> REASON = Metadata.Key.of("holdfast-reason", Metadata.ASCII_STRING_MARSHALLER);
  static final Metadata.Key<String> APPLIED = Metadata.Key.of("holdfast-applied", Metadata.ASCII_STRING_MARSHALLER);

  public static void main(String[] args) throws IOException, InterruptedException {
    if (args.length != 2) {
      System.err.println("usage: Example SERVICE_CONFIG HOST:PORT,HOST:PORT,...");
      System.exit(1);
    }
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
    var cache = CacheServiceGrpc.newBlockingStub(connect(Path.of(args[0]), args[1]));
    var started = new CountDownLatch(1);
    var changes = new ArrayBlockingQueue<String>(64);
    var watcher = new Thread(() -> watch(cache, started, changes));
    watcher.setDaemon(true);
    watcher.start();
    started.await();

    var clientId = new byte[16];
    new SecureRandom().nextBytes(clientId);
    var token = new byte[0];
    var lines = new Scanner(System.in, StandardCharsets.UTF_8);
    for (long seq = 1; lines.hasNextLine(); seq++) {
      var line = lines.nextLine();
      var key = ByteString.copyFromUtf8(PREFIX + line);
      // The request ID makes gRPC's retries safe: the cluster applies the write once.
      var id = Cache.RequestId.newBuilder().setClient(ByteString.copyFrom(clientId)).setSeq(seq).setDoneBelow(seq);
      var set = Cache.SetRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8(line)).setRequestId(id);
      var sent = new Metadata();
      sent.put(TOKEN, token);
      var header = new AtomicReference<Metadata>();
      var written = cache
          .withInterceptors(
              MetadataUtils.newAttachHeadersInterceptor(sent),
              MetadataUtils.newCaptureMetadataInterceptor(header, new AtomicReference<>()))
          .set(set.build());
      token = header.get().get(TOKEN);
      if (token == null) {
        System.err.println("the node does not merge session tokens; upgrade it");
        token = written.getToken().toByteArray();
      }

      // With the token, any node returns every write of this session.
      var read = cache.get(Cache.GetRequest.newBuilder().setKey(key).setToken(ByteString.copyFrom(token)).build());
      System.out.println("read " + read.getAnswer().getValue().toStringUtf8());
      System.out.println("watched " + changes.take());
    }
  }

  /** Balances calls over all nodes. For a DNS name, use the target "dns:///NAME:7400" instead. */
  static ManagedChannel connect(Path config, String addresses) throws IOException {
    var nodes = Arrays.stream(addresses.split(","))
        .map(address -> URI.create("//" + address))
        .map(uri -> new EquivalentAddressGroup(new InetSocketAddress(uri.getHost(), uri.getPort())))
        .toList();
    NameResolverRegistry.getDefaultRegistry().register(new StaticNodes(nodes));
    @SuppressWarnings("unchecked")
    Map<String, ?> serviceConfig = new Gson().fromJson(Files.readString(config), Map.class);
    return ManagedChannelBuilder.forTarget("static:///holdfast")
        .usePlaintext()
        .defaultServiceConfig(serviceConfig)
        .enableRetry()
        .maxInboundMessageSize(10 << 20)
        .build();
  }

  /** Queues the changed keys. If its node fails, it resumes on another from the last token. */
  static void watch(CacheServiceBlockingStub cache, CountDownLatch started, BlockingQueue<String> changes) {
    var request = Cache.WatchRequest.newBuilder().setPrefix(ByteString.copyFromUtf8(PREFIX));
    try {
      while (true) {
        try {
          for (var stream = cache.watch(request.build()); stream.hasNext(); ) {
            var message = stream.next();
            started.countDown();
            for (var event : message.getEventsList()) {
              changes.put(event.getKey().toStringUtf8());
            }
            request.setToken(message.getToken());
          }
        } catch (StatusRuntimeException error) {
          if (error.getStatus().getCode() != Status.Code.UNAVAILABLE) {
            throw error;
          }
          System.err.println("resuming the watch: " + error.getMessage());
        }
        Thread.sleep(200);
      }
    } catch (InterruptedException stopped) {
      Thread.currentThread().interrupt();
    }
  }

  static void fail(Throwable error) {
    error.printStackTrace();
    var trailers = Status.trailersFromThrowable(error);
    if (trailers != null) {
      System.err.println("reason " + trailers.get(REASON) + ", applied " + trailers.get(APPLIED));
    }
    System.exit(1);
  }

  /** Resolves the scheme "static" to a fixed list of nodes, which grpc-java cannot do by itself. */
  static final class StaticNodes extends NameResolverProvider {
    private final List<EquivalentAddressGroup> nodes;

    StaticNodes(List<EquivalentAddressGroup> nodes) {
      this.nodes = nodes;
    }

    @Override public String getDefaultScheme() { return "static"; }
    @Override protected boolean isAvailable() { return true; }
    @Override protected int priority() { return 0; }

    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
      if (!"static".equals(target.getScheme())) {
        return null;
      }
      return new NameResolver() {
        @Override public String getServiceAuthority() { return "holdfast"; }
        @Override public void shutdown() {}

        @Override
        public void start(Listener2 listener) {
          listener.onResult(ResolutionResult.newBuilder().setAddresses(nodes).build());
        }
      };
    }
  }
}
