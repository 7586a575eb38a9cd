import java.net.URI;
import org.redisson.Redisson;
import org.redisson.client.RedisException;
import org.redisson.config.Config;

/** Redisson: writes to a numbered database while its node restarts. */
public class RedissonWrites {
  public static void main(String[] arguments) {
    var url = URI.create(System.getenv("REDIS_URL"));
    var config = new Config();
    config
        .useSingleServer()
        .setAddress("redis://" + url.getAuthority())
        .setDatabase(Integer.parseInt(url.getPath().substring(1)));
    var client = Redisson.create(config);
    int written = 0, failed = 0;
    try {
      // The test kills the node after "ready", and sets this key when it is back.
      for (var killed = false; !killed; ) {
        try {
          client.getAtomicLong("key:" + written).set(written + 1);
          if (++written == 100) {
            System.out.println("ready");
          }
          killed = client.getBucket("leader-killed").isExists();
        } catch (RedisException error) {
          failed++;
        }
      }
      for (var number = 0; number < written; number++) {
        if (client.getAtomicLong("key:" + number).get() != number + 1) {
          throw new AssertionError("key:" + number + " is lost");
        }
      }
    } finally {
      client.shutdown();
    }
    System.out.println("kept " + written + " writes, " + failed + " failed");
  }
}
