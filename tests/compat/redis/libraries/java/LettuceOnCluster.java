import io.lettuce.core.KeyScanArgs;
import io.lettuce.core.ReadFrom;
import io.lettuce.core.RedisException;
import io.lettuce.core.RedisFuture;
import io.lettuce.core.RedisURI;
import io.lettuce.core.ScanIterator;
import io.lettuce.core.ScriptOutputType;
import io.lettuce.core.SetArgs;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.pubsub.RedisPubSubAdapter;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Stream;

/** Lettuce as a client of Redis Cluster: writes while the leader dies, then what programs use. */
public class LettuceOnCluster {
  public static void main(String[] arguments) throws Exception {
    var nodes =
        Stream.of(System.getenv("REDIS_NODES").split(","))
            .map(node -> RedisURI.create("redis://" + node))
            .toList();
    var client = RedisClusterClient.create(nodes);
    // Without this, Lettuce never learns that a node has died. Its manual recommends it.
    var refresh = ClusterTopologyRefreshOptions.builder().enableAllAdaptiveRefreshTriggers();
    client.setOptions(
        ClusterClientOptions.builder().topologyRefreshOptions(refresh.build()).build());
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

      Set<String> found = new HashSet<>();
      ScanIterator.scan(commands, KeyScanArgs.Builder.limit(100).match("key:*"))
          .forEachRemaining(found::add);
      expect(new HashSet<>(written), found);

      var add = "return redis.call('incrby', KEYS[1], ARGV[1])";
      expect(5L, commands.eval(add, ScriptOutputType.INTEGER, new String[] {"visits"}, "5"));

      try (var reader = client.connect()) {
        reader.setReadFrom(ReadFrom.REPLICA);
        commands.set("fresh", "1");
        for (var read = 0; read < 20; read++) {
          expect("1", reader.sync().get("fresh"));
        }
      }

      var heard = new LinkedBlockingQueue<String>();
      try (var listener = client.connectPubSub()) {
        listener.addListener(
            new RedisPubSubAdapter<>() {
              @Override
              public void message(String channel, String message) {
                heard.add(channel + " " + message);
              }
            });
        listener.sync().subscribe("news");
        commands.publish("news", "hello");
        expect("news hello", heard.take());
      }

      System.out.printf(
          "kept %d writes, %d failed; many at once, SCAN, script, reads of replicas, messages%n",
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
