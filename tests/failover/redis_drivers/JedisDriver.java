import java.util.Arrays;
import java.util.Set;
import java.util.stream.Collectors;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.RedisSentinelClient;
import redis.clients.jedis.UnifiedJedis;
import redis.clients.jedis.exceptions.JedisException;

/** Drives Jedis. Arguments: the mode, the key prefix, then the addresses. */
public final class JedisDriver {
  static UnifiedJedis connect(String mode, Set<HostAndPort> nodes) {
    // manual: begin
    var config = DefaultJedisClientConfig.builder().connectionTimeoutMillis(500).socketTimeoutMillis(1000).build();
    return switch (mode) {
      case "sentinel" -> RedisSentinelClient.builder()
          .masterName("mymaster").sentinels(nodes).sentinelClientConfig(config).clientConfig(config).build();
      case "cluster" -> RedisClusterClient.builder()
          .nodes(nodes).maxAttempts(1).clientConfig(config).build();
      default -> RedisClient.builder().hostAndPort(nodes.iterator().next()).clientConfig(config).build();
    };
    // manual: end
  }

  public static void main(String[] arguments) throws InterruptedException {
    var nodes = Arrays.stream(arguments).skip(2).map(HostAndPort::from).collect(Collectors.toSet());
    try (var client = connect(arguments[0], nodes)) {
      for (long number = 0; ; number++) {
        String key = arguments[1] + number;
        try {
          client.set(key, Long.toString(number));
          System.out.println("ack " + key + " " + number);
        } catch (JedisException error) {
          System.out.println("error " + error);
        }
        Thread.sleep(50);
      }
    }
  }
}
