import java.util.ArrayList;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.redisson.Redisson;
import org.redisson.api.RScript;
import org.redisson.api.options.KeysScanOptions;
import org.redisson.client.RedisException;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;

/** Redisson, which needs a cluster here: writes while the leader dies, then what programs use. */
public class RedissonOnCluster {
  public static void main(String[] arguments) throws Exception {
    var nodes = Stream.of(System.getenv("REDIS_NODES").split(",")).map(node -> "redis://" + node);
    var config = new Config().setCodec(StringCodec.INSTANCE);
    config.useClusterServers().addNodeAddress(nodes.toArray(String[]::new));
    var client = Redisson.create(config);
    try {
      // The test kills the leader after "ready", and sets this key when there is a new one.
      var written = new ArrayList<String>();
      var failed = 0;
      for (var killed = false; !killed; ) {
        var key = "key:" + written.size();
        try {
          client.getBucket(key).set(key.toUpperCase());
          written.add(key);
          killed = client.getBucket("leader-killed").isExists();
        } catch (RedisException error) {
          failed++;
        }
        if (written.size() == 100) {
          System.out.println("ready");
        }
      }

      // Redisson reads from the replicas.
      var values = client.getBuckets().get(written.toArray(String[]::new));
      for (var key : written) {
        expect(key.toUpperCase(), values.get(key));
      }
      Set<String> found = new HashSet<>();
      client.getKeys().getKeys(KeysScanOptions.defaults().pattern("key:*")).forEach(found::add);
      expect(new HashSet<>(written), found);

      var lock = client.getLock("work");
      expect(true, lock.tryLock(1, 30, TimeUnit.SECONDS));
      lock.unlock();
      expect(false, lock.isLocked());
      var map = client.getMap("session");
      map.put("user", "ann");
      expect("ann", map.get("user"));
      expect(1L, client.getAtomicLong("visits").incrementAndGet());
      var add = "return redis.call('incrby', KEYS[1], ARGV[1])";
      var script = client.getScript();
      expect(
          6L,
          script.eval(
              RScript.Mode.READ_WRITE,
              add,
              RScript.ReturnType.LONG,
              java.util.List.of("visits"),
              "5"));

      var heard = new CountDownLatch(1);
      client.getTopic("news").addListener(String.class, (channel, message) -> heard.countDown());
      client.getTopic("news").publish("hello");
      expect(true, heard.await(30, TimeUnit.SECONDS));

      System.out.printf(
          "kept %d writes, %d failed; many at once, SCAN, lock, map, script, messages%n",
          written.size(), failed);
    } finally {
      client.shutdown();
    }
  }

  static void expect(Object expected, Object actual) {
    if (!java.util.Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + ", got " + actual);
    }
  }
}
