import io.lettuce.core.KeyScanArgs;
import io.lettuce.core.KeyValue;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisException;
import io.lettuce.core.RedisFuture;
import io.lettuce.core.RedisURI;
import io.lettuce.core.ScanIterator;
import io.lettuce.core.ScriptOutputType;
import io.lettuce.core.SetArgs;
import io.lettuce.core.pubsub.RedisPubSubAdapter;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.LinkedBlockingQueue;

/** Lettuce: writes while a node dies, then many reads at once, MULTI, a script, a scan, messages. */
public class WithLettuce {
  static final String RELEASE =
      """
      if redis.call("get",KEYS[1]) == ARGV[1] then
        return redis.call("del",KEYS[1])
      else
        return 0
      end""";

  public static void main(String[] arguments) throws Exception {
    var url = RedisURI.create(System.getenv("REDIS_URL"));
    var client = RedisClient.create(url);
    try (var connection = client.connect()) {
      var commands = connection.sync();

      // The test kills the leader after "ready", and sets this key when there is a new one.
      var written = new ArrayList<String>();
      var failed = 0;
      for (var killed = false; !killed; ) {
        var key = "key:" + written.size();
        try {
          commands.set(key, key.toUpperCase(), SetArgs.Builder.ex(3600));
          written.add(key);
          killed = commands.exists("leader-killed") == 1;
        } catch (RedisException error) {
          failed++;
        }
        if (written.size() == 100) {
          System.out.println("ready");
        }
      }

      // All commands are on their way before the first reply is awaited.
      var values = new ArrayList<RedisFuture<String>>();
      written.forEach(key -> values.add(connection.async().get(key)));
      for (var at = 0; at < written.size(); at++) {
        expect(written.get(at).toUpperCase(), values.get(at).get());
      }
      expect(KeyValue.just("key:0", "KEY:0"), commands.mget("key:0", "none").get(0));

      Set<String> found = new HashSet<>();
      ScanIterator.scan(commands, KeyScanArgs.Builder.limit(100).match("key:*"))
          .forEachRemaining(found::add);
      expect(new HashSet<>(written), found);

      commands.multi();
      commands.incr("visits");
      commands.expire("visits", 60);
      expect(List.of(1L, true), commands.exec().stream().toList());
      commands.watch("visits");
      try (var other = client.connect()) {
        other.sync().incr("visits");
      }
      commands.multi();
      commands.set("visits", "0");
      expect(true, commands.exec().wasDiscarded());

      var once = SetArgs.Builder.nx().px(60_000);
      expect("OK", commands.set("lock", "mine", once));
      expect(null, commands.set("lock", "yours", once));
      var lock = new String[] {"lock"};
      expect(0L, commands.eval(RELEASE, ScriptOutputType.INTEGER, lock, "yours"));
      expect(1L, commands.evalsha(commands.digest(RELEASE), ScriptOutputType.INTEGER, lock, "mine"));

      // Each connection reaches another node.
      var heard = new LinkedBlockingQueue<String>();
      try (var listener = client.connectPubSub()) {
        listener.addListener(
            new RedisPubSubAdapter<>() {
              @Override
              public void message(String channel, String message) {
                heard.add(channel + " " + message);
              }
            });
        var expired = "__keyevent@" + url.getDatabase() + "__:expired";
        listener.sync().subscribe("news", expired);
        commands.publish("news", "hello");
        commands.set("short", "x", SetArgs.Builder.px(1));
        expect(
            Set.of("news hello", expired + " short"),
            Set.of(heard.take(), heard.take()));
      }

      System.out.printf(
          "kept %d writes, %d failed; many at once, SCAN, MULTI, WATCH, lock, script, messages%n",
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
