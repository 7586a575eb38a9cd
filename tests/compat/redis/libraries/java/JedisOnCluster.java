import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.Response;
import redis.clients.jedis.exceptions.JedisException;
import redis.clients.jedis.params.SetParams;

/** Jedis as a client of Redis Cluster: writes while the leader dies, then what programs use. */
public class JedisOnCluster {
  public static void main(String[] arguments) {
    var nodes =
        Stream.of(System.getenv("REDIS_NODES").split(","))
            .map(HostAndPort::from)
            .collect(Collectors.toSet());
    try (var client = RedisClusterClient.builder().nodes(nodes).build()) {
      // The test kills the leader after "ready", and sets this key when there is a new one.
      var written = new ArrayList<String>();
      var failed = 0;
      for (var killed = false; !killed; ) {
        var key = "key:" + written.size();
        try {
          client.set(key, key.toUpperCase(), SetParams.setParams().ex(3600));
          written.add(key);
          killed = client.exists("leader-killed");
        } catch (JedisException error) {
          failed++;
        }
        if (written.size() == 100) {
          System.out.println("ready");
        }
      }

      var values = new ArrayList<Response<String>>();
      try (var pipeline = client.pipelined()) {
        written.forEach(key -> values.add(pipeline.get(key)));
      }
      for (var at = 0; at < written.size(); at++) {
        expect(written.get(at).toUpperCase(), values.get(at).get());
      }

      Set<String> found = new HashSet<>();
      var scan = client.scanIteration(100, "key:*");
      while (!scan.isIterationCompleted()) {
        found.addAll(scan.nextBatch().getResult());
      }
      expect(new HashSet<>(written), found);

      var once = SetParams.setParams().nx().px(60_000);
      expect("OK", client.set("lock", "mine", once));
      expect(null, client.set("lock", "yours", once));
      var add = "return redis.call('incrby', KEYS[1], ARGV[1])";
      expect(5L, client.eval(add, List.of("visits"), List.of("5")));

      System.out.printf(
          "kept %d writes, %d failed; pipeline, SCAN, lock, script%n", written.size(), failed);
    }
  }

  static void expect(Object expected, Object actual) {
    if (!java.util.Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + ", got " + actual);
    }
  }
}
