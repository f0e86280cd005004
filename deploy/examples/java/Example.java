import com.google.gson.Gson;
import com.google.protobuf.ByteString;
import com.google.protobuf.Duration;
import holdfast.v1.Cache;
import holdfast.v1.CacheServiceGrpc;
import holdfast.v1.CacheServiceGrpc.CacheServiceBlockingStub;
import io.grpc.Context;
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
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;

/** Stores each line of standard input in Holdfast, reads it back and watches the changes. */
public final class Example {
  static final String PREFIX = "example/java/";
  static final Metadata.Key<byte[]> TOKEN = Metadata.Key.of("holdfast-token-bin", Metadata.BINARY_BYTE_MARSHALLER);
  static final Metadata.Key<String> REASON = Metadata.Key.of("holdfast-reason", Metadata.ASCII_STRING_MARSHALLER);

  /** A node that is silent for this long counts as failed. A Get that waits for an upstream needs longer. */
  static final long ATTEMPT_TIMEOUT_MS = 1000;
  static final long CALL_TIMEOUT_MS = 15_000;
  static final long RETRY_PAUSE_MS = 100;
  /** A watch leaves a node that is further behind the leader. */
  static final long MAX_LAG_MS = 2000;

  static final Set<String> NODE_REASONS =
      Set.of("NO_LEADER", "NO_QUORUM", "BEHIND", "NOT_READY", "ACCESS_CHANGED", "DEADLINE");
  static final Set<Status.Code> TRANSPORT_CODES = Set.of(Status.Code.UNAVAILABLE, Status.Code.DEADLINE_EXCEEDED,
      Status.Code.CANCELLED, Status.Code.INTERNAL, Status.Code.UNKNOWN);
  static final ScheduledExecutorService TIMERS = Executors.newSingleThreadScheduledExecutor();

  public static void main(String[] args) throws IOException, InterruptedException {
    if (args.length != 2) {
      System.err.println("usage: Example SERVICE_CONFIG HOST:PORT,HOST:PORT,...");
      System.exit(1);
    }
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
    var cluster = new Cluster(Path.of(args[0]), args[1]);
    var started = new CountDownLatch(1);
    var changes = new ArrayBlockingQueue<String>(64);
    new Thread(() -> watch(cluster, started, changes)).start();
    started.await();

    var ids = new RequestIds();
    var token = new byte[0];
    var lines = new Scanner(System.in, StandardCharsets.UTF_8);
    while (lines.hasNextLine()) {
      var line = lines.nextLine();
      var key = ByteString.copyFromUtf8(PREFIX + line);
      // All attempts carry the same request ID, so the cluster applies the write once.
      var id = ids.begin();
      var set = Cache.SetRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8(line)).setRequestId(id);
      var sent = new Metadata();
      sent.put(TOKEN, token);
      var header = new AtomicReference<Metadata>();
      Cache.SetResponse written;
      try {
        written = cluster.call(cache -> cache
            .withInterceptors(
                MetadataUtils.newAttachHeadersInterceptor(sent),
                MetadataUtils.newCaptureMetadataInterceptor(header, new AtomicReference<>()))
            .set(set.build()));
      } finally {
        ids.end(id);
      }
      token = header.get().get(TOKEN);
      if (token == null) {
        System.err.println("the node does not merge session tokens; upgrade it");
        token = written.getToken().toByteArray();
      }

      // With the token, any node returns every write of this session.
      var get = Cache.GetRequest.newBuilder().setKey(key).setToken(ByteString.copyFrom(token)).build();
      System.out.println("read " + cluster.call(cache -> cache.get(get)).getAnswer().getValue().toStringUtf8());
      System.out.println("watched " + changes.take());
    }
    // The open watch would keep the process alive.
    System.exit(0);
  }

  /** Queues the changed keys. If its node fails, it resumes on another from the last token. */
  static void watch(Cluster cluster, CountDownLatch started, BlockingQueue<String> changes) {
    var request = Cache.WatchRequest.newBuilder()
        .setPrefix(ByteString.copyFromUtf8(PREFIX))
        .setProgressInterval(Duration.newBuilder().setNanos(250_000_000));
    try {
      while (true) {
        var channel = cluster.current();
        var context = Context.current().withCancellation();
        var outer = context.attach();
        try {
          var stream = CacheServiceGrpc.newBlockingStub(channel).watch(request.build());
          for (long lag = 0; lag <= MAX_LAG_MS; ) {
            var silence = TIMERS.schedule(context::close, ATTEMPT_TIMEOUT_MS, TimeUnit.MILLISECONDS);
            if (!stream.hasNext()) {
              break;
            }
            silence.cancel(false);
            var message = stream.next();
            started.countDown();
            for (var event : message.getEventsList()) {
              changes.put(event.getKey().toStringUtf8());
            }
            request.setToken(message.getToken());
            lag = message.getReplica().getReplicaLagMs();
          }
        } catch (StatusRuntimeException error) {
          if (!isNodeFailure(error)) {
            throw error;
          }
          System.err.println("resuming the watch: " + error.getMessage());
        } finally {
          context.detachAndCancel(outer, null);
        }
        cluster.replace(channel);
        Thread.sleep(RETRY_PAUSE_MS);
      }
    } catch (InterruptedException stopped) {
      Thread.currentThread().interrupt();
    }
  }

  /** Returns whether another node may do better. An error without a reason comes from gRPC or a proxy. */
  static boolean isNodeFailure(StatusRuntimeException error) {
    var reason = error.getTrailers() == null ? null : error.getTrailers().get(REASON);
    return reason == null ? TRANSPORT_CODES.contains(error.getStatus().getCode()) : NODE_REASONS.contains(reason);
  }

  static void fail(Throwable error) {
    error.printStackTrace();
    var trailers = Status.trailersFromThrowable(error);
    if (trailers != null) {
      System.err.println("reason " + trailers.get(REASON));
    }
    System.exit(1);
  }

  /** Holds a channel to all nodes, and replaces it when a node fails. It is thread-safe. */
  static final class Cluster {
    private final Map<String, ?> serviceConfig;
    private ManagedChannel channel;
    private long openedAt;

    @SuppressWarnings("unchecked")
    Cluster(Path config, String addresses) throws IOException {
      var nodes = Arrays.stream(addresses.split(","))
          .map(address -> URI.create("//" + address))
          .map(uri -> new EquivalentAddressGroup(new InetSocketAddress(uri.getHost(), uri.getPort())))
          .toList();
      NameResolverRegistry.getDefaultRegistry().register(new StaticNodes(nodes));
      serviceConfig = new Gson().fromJson(Files.readString(config), Map.class);
      channel = open();
    }

    /** Repeats a read, or a write with a request ID, while another node may do better. */
    <T> T call(Function<CacheServiceBlockingStub, T> attempt) throws InterruptedException {
      var deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(CALL_TIMEOUT_MS);
      while (true) {
        var used = current();
        try {
          var cache = CacheServiceGrpc.newBlockingStub(used);
          return attempt.apply(cache.withDeadlineAfter(ATTEMPT_TIMEOUT_MS, TimeUnit.MILLISECONDS));
        } catch (StatusRuntimeException error) {
          if (!isNodeFailure(error) || System.nanoTime() - deadline > 0) {
            throw error;
          }
        }
        replace(used);
        Thread.sleep(RETRY_PAUSE_MS);
      }
    }

    synchronized ManagedChannel current() {
      return channel;
    }

    /** Opens a new channel, at most twice a second. Attempts on the old one may finish. */
    synchronized void replace(ManagedChannel failed) {
      if (channel == failed && TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - openedAt) >= ATTEMPT_TIMEOUT_MS / 2) {
        channel = open();
        TIMERS.schedule(failed::shutdownNow, ATTEMPT_TIMEOUT_MS, TimeUnit.MILLISECONDS);
      }
    }

    /** Balances calls over the nodes that respond. For a DNS name, use the target "dns:///NAME:7400" instead. */
    private ManagedChannel open() {
      openedAt = System.nanoTime();
      return ManagedChannelBuilder.forTarget("static:///holdfast")
          .usePlaintext()
          .defaultServiceConfig(serviceConfig)
          .enableRetry()
          // grpc-java pings at most every 10 s, which is enough only for an idle channel.
          .keepAliveTime(10, TimeUnit.SECONDS)
          .keepAliveTimeout(2, TimeUnit.SECONDS)
          .keepAliveWithoutCalls(true)
          .maxInboundMessageSize(10 << 20)
          .build();
    }
  }

  /** Numbers the writes of one process. It is thread-safe. */
  static final class RequestIds {
    private final byte[] client = new byte[16];
    private final TreeSet<Long> inFlight = new TreeSet<>();
    private long last;

    RequestIds() {
      new SecureRandom().nextBytes(client);
    }

    /** Returns the next ID. The cluster refuses writes below `done_below`, so that is the oldest one in flight. */
    synchronized Cache.RequestId begin() {
      inFlight.add(++last);
      var id = Cache.RequestId.newBuilder().setClient(ByteString.copyFrom(client));
      return id.setSeq(last).setDoneBelow(inFlight.first()).build();
    }

    /** Records that a write will not be sent again. */
    synchronized void end(Cache.RequestId id) {
      inFlight.remove(id.getSeq());
    }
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
