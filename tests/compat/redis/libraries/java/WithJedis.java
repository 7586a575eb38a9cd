import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.Response;
import redis.clients.jedis.exceptions.JedisException;
import redis.clients.jedis.params.SetParams;

/** Jedis: writes while a node dies, then a pipeline, a transaction, a script, a scan and a lock. */
public class WithJedis {
  static final String RELEASE =
      """
      if redis.call("get",KEYS[1]) == ARGV[1] then
        return redis.call("del",KEYS[1])
      else
        return 0
      end""";

  public static void main(String[] arguments) {
    try (var client = RedisClient.create(System.getenv("REDIS_URL"))) {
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

      try (var transaction = client.multi()) {
        transaction.incr("visits");
        transaction.expire("visits", 60);
        expect(List.of(1L, 1L), transaction.exec());
      }
      try (var transaction = client.transaction(false)) {
        transaction.watch("visits");
        client.incr("visits");
        transaction.multi();
        transaction.set("visits", "0");
        expect(null, transaction.exec());
      }

      var once = SetParams.setParams().nx().px(60_000);
      expect("OK", client.set("lock", "mine", once));
      expect(null, client.set("lock", "yours", once));
      expect(0L, client.eval(RELEASE, List.of("lock"), List.of("yours")));
      expect(1L, client.eval(RELEASE, List.of("lock"), List.of("mine")));

      System.out.printf(
          "kept %d writes, %d failed; pipeline, SCAN, MULTI, WATCH, lock, script%n",
          written.size(), failed);
    }
  }

  static void expect(Object expected, Object actual) {
    if (!java.util.Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + ", got " + actual);
    }
  }
}
