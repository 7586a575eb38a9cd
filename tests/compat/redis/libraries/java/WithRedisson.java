import java.io.Serializable;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.api.BatchOptions;
import org.redisson.api.DeletedObjectListener;
import org.redisson.api.FunctionMode;
import org.redisson.api.FunctionResult;
import org.redisson.api.RFuture;
import org.redisson.api.RLock;
import org.redisson.api.RMultimap;
import org.redisson.api.RMultimapCache;
import org.redisson.api.RQueue;
import org.redisson.api.RScript;
import org.redisson.api.RateType;
import org.redisson.api.RedissonClient;
import org.redisson.api.RemoteInvocationOptions;
import org.redisson.api.TransactionOptions;
import org.redisson.api.WorkerOptions;
import org.redisson.api.annotation.REntity;
import org.redisson.api.annotation.RId;
import org.redisson.api.geo.GeoSearchArgs;
import org.redisson.api.geo.GeoUnit;
import org.redisson.api.listener.IncrByListener;
import org.redisson.api.listener.ListAddListener;
import org.redisson.api.listener.ListInsertListener;
import org.redisson.api.listener.ListRemoveListener;
import org.redisson.api.listener.ListSetListener;
import org.redisson.api.listener.ListTrimListener;
import org.redisson.api.listener.MapPutListener;
import org.redisson.api.listener.MapRemoveListener;
import org.redisson.api.listener.ScoredSortedSetAddListener;
import org.redisson.api.listener.ScoredSortedSetRemoveListener;
import org.redisson.api.listener.SetAddListener;
import org.redisson.api.listener.SetRemoveListener;
import org.redisson.api.listener.SetRemoveRandomListener;
import org.redisson.api.options.LocalCachedMapOptions;
import org.redisson.api.stream.StreamAddArgs;
import org.redisson.api.stream.StreamCreateGroupArgs;
import org.redisson.api.stream.StreamMessageId;
import org.redisson.api.stream.StreamReadGroupArgs;
import org.redisson.config.Config;

/** Redisson's objects are in use while a leader dies to which no client is connected. */
public class WithRedisson {
  static final Duration HOUR = Duration.ofHours(1);
  static final long LIMIT = 60; // seconds
  /** Each thread has some of the objects, and uses them in turn. */
  static final int THREADS = 6;

  interface Turn {
    void take(int round) throws Exception;
  }

  interface Check {
    void of(int rounds) throws Exception;
  }

  /** One kind of object: what each round does with it, and what must be there at the end. */
  record Use(String name, Turn turn, Check check) {}

  final RedissonClient client;
  final List<Use> uses = new ArrayList<>();
  final Map<String, Throwable> failed = new ConcurrentHashMap<>();
  final AtomicInteger turns = new AtomicInteger();
  final AtomicInteger ready = new AtomicInteger();

  WithRedisson(RedissonClient client) {
    this.client = client;
  }

  public static void main(String[] arguments) throws Exception {
    var config = new Config();
    config.useSingleServer().setAddress(System.getenv("REDIS_URL"));
    var client = Redisson.create(config);
    try {
      new WithRedisson(client).run();
    } finally {
      client.shutdown();
    }
  }

  void run() throws Exception {
    values();
    collections();
    queues();
    locks();
    messages();
    listeners();
    programs();

    var threads = Executors.newFixedThreadPool(THREADS);
    try {
      var parts = IntStream.range(0, THREADS).mapToObj(this::part).toList();
      for (var part : threads.invokeAll(parts)) {
        part.get();
      }
    } finally {
      threads.shutdown();
    }
    failed.values().forEach(Throwable::printStackTrace);
    expect(Set.of(), failed.keySet());
    System.out.printf("%d kinds of objects, used %d times; no command failed%n", uses.size(), turns.get());
  }

  Callable<Void> part(int thread) {
    var part = IntStream.range(0, uses.size()).filter(at -> at % THREADS == thread).mapToObj(uses::get).toList();
    return () -> {
      var rounds = 0;
      // The test kills the leader after "ready", and sets this key when there is a new one.
      for (; !client.getBucket("leader-killed").isExists(); rounds++) {
        var round = rounds;
        for (var use : part) {
          attempt(use.name, () -> use.turn.take(round));
          turns.incrementAndGet();
        }
        if (round == 3 && ready.incrementAndGet() == THREADS) {
          System.out.println("ready");
        }
      }
      var all = rounds;
      for (var use : part) {
        attempt(use.name, () -> use.check.of(all));
      }
      return null;
    };
  }

  interface Action {
    void run() throws Exception;
  }

  /** Goes on after a failure, so that one run finds all objects that do not work. */
  void attempt(String name, Action action) {
    if (!failed.containsKey(name)) {
      try {
        action.run();
      } catch (Throwable error) {
        failed.put(name, new AssertionError(name, error));
      }
    }
  }

  void use(String name, Turn turn, Check check) {
    uses.add(new Use(name, turn, check));
  }

  static Set<Integer> numbers(int rounds) {
    return IntStream.range(0, rounds).boxed().collect(Collectors.toSet());
  }

  void values() {
    var bucket = client.<Integer>getBucket("bucket");
    use(
        "RBucket",
        round -> {
          client.getBucket("bucket:" + round).set(round, HOUR);
          expect(true, bucket.compareAndSet(round == 0 ? null : round - 1, round));
        },
        rounds -> {
          var names = IntStream.range(0, rounds).mapToObj(round -> "bucket:" + round);
          expect(rounds, client.getBuckets().get(names.toArray(String[]::new)).size());
          expect(rounds - 1, bucket.getAndDelete());
        });
    var visits = client.getAtomicLong("visits");
    use("RAtomicLong", round -> visits.incrementAndGet(), rounds -> expect(rounds, visits.get()));
    var price = client.getAtomicDouble("price");
    use("RAtomicDouble", round -> price.addAndGet(0.5), rounds -> expect(rounds / 2.0, price.get()));
    var adder = client.getLongAdder("adder");
    use("RLongAdder", round -> adder.increment(), rounds -> expect(rounds, adder.sum()));
    var sum = client.getDoubleAdder("sum");
    use("RDoubleAdder", round -> sum.add(0.5), rounds -> expect(rounds / 2.0, sum.sum()));
    var ids = client.getIdGenerator("ids");
    var given = new HashSet<Long>();
    use(
        "RIdGenerator",
        round -> expect(true, given.add(ids.nextId())),
        rounds -> expect(rounds, given.size()));
    use(
        "RKeys",
        round -> {
          client.getBucket("key:" + round).set(round);
          expect(1L, client.getKeys().countExists("key:" + round));
        },
        rounds -> expect((long) rounds, client.getKeys().getKeysStreamByPattern("key:*").count()));
    var bits = client.getBitSet("bits");
    use(
        "RBitSet",
        round -> expect(false, bits.set(round)),
        rounds -> {
          expect(rounds, bits.cardinality());
          expect(rounds, bits.length());
          expect(true, bits.get(rounds - 1));
        });
    var bloom = client.<Integer>getBloomFilter("bloom");
    bloom.tryInit(10_000, 0.001);
    use(
        "RBloomFilter",
        bloom::add,
        rounds -> {
          expect((long) rounds, bloom.contains(numbers(rounds)));
          expect(true, Math.abs(bloom.count() - rounds) <= 2 + rounds / 50);
        });
    var seen = client.<Integer>getHyperLogLog("seen");
    use(
        "RHyperLogLog",
        seen::add,
        rounds -> expect(true, Math.abs(seen.count() - rounds) <= 2 + rounds / 30));
    var bytes = client.getBinaryStream("bytes");
    use(
        "RBinaryStream",
        round -> bytes.getOutputStream().write(round),
        rounds -> expect(rounds, bytes.getInputStream().readAllBytes().length));
  }

  void collections() {
    var map = client.<Integer, Integer>getMap("map");
    use(
        "RMap",
        round -> expect(null, map.put(round, -round)),
        rounds -> {
          expect(numbers(rounds), map.readAllKeySet());
          expect(1 - rounds, map.get(rounds - 1));
        });
    var cache = client.<Integer, Integer>getMapCache("map-cache");
    use(
        "RMapCache",
        round -> cache.put(round, -round, 1, TimeUnit.HOURS, 30, TimeUnit.MINUTES),
        rounds -> {
          expect(numbers(rounds), cache.readAllKeySet());
          expect(true, cache.remainTimeToLive(0) > 0);
          cache.put(0, 0, 1, TimeUnit.MILLISECONDS);
          until(() -> cache.get(0) == null);
        });
    var fields = client.<Integer, Integer>getMapCacheNative("map-cache-native");
    use(
        "RMapCacheNative",
        round -> {
          expect(null, fields.put(round, -round, HOUR));
          expect(false, fields.fastPut(round, round, HOUR));
        },
        rounds -> {
          expect(numbers(rounds), fields.readAllKeySet());
          expect(true, fields.remainTimeToLive(0) > 0);
          expect(true, fields.clearExpire(0));
          fields.expireEntry(0, Duration.ofMillis(1));
          until(() -> !fields.containsKey(0));
        });
    var options = LocalCachedMapOptions.<Integer, Integer>name("local");
    var local = client.getLocalCachedMap(options);
    var other = client.getLocalCachedMap(options);
    use(
        "RLocalCachedMap",
        round -> local.put(0, round),
        rounds -> {
          // The other map drops its copy when it hears of the change.
          other.get(0);
          local.put(0, -1);
          until(() -> other.get(0) == -1);
        });
    var list = client.<Integer>getList("list");
    use(
        "RList",
        list::add,
        rounds -> {
          expect(List.copyOf(numbers(rounds)), list.readAll());
          expect(0, list.remove(0));
          expect(rounds - 1, list.size());
        });
    var set = client.<Integer>getSet("set");
    use("RSet", round -> expect(true, set.add(round)), rounds -> expect(numbers(rounds), set.readAll()));
    var sets = client.<Integer>getSetCache("set-cache");
    use(
        "RSetCache",
        round -> expect(true, sets.add(round, 1, TimeUnit.HOURS)),
        rounds -> expect(numbers(rounds), sets.readAll()));
    var sorted = client.<Integer>getSortedSet("sorted");
    use(
        "RSortedSet",
        round -> expect(true, sorted.add(-round)),
        rounds -> expect(List.of(1 - rounds, 0), List.of(sorted.first(), sorted.last())));
    var scores = client.<Integer>getScoredSortedSet("scores");
    use(
        "RScoredSortedSet",
        round -> expect(true, scores.add(-round, round)),
        rounds -> {
          expect(rounds - 1, scores.first());
          expect(rounds - 1, scores.rank(0));
          expect(1.5, scores.addScore(0, 1.5));
          expect(rounds, scores.readAll().size());
        });
    var names = client.getLexSortedSet("names");
    use(
        "RLexSortedSet",
        round -> expect(true, names.add("name " + round)),
        rounds -> expect(rounds, names.count("name ", true, "name a", false)));
    multimap("RListMultimap", client.getListMultimap("list-multimap"));
    multimap("RListMultimapCache", client.getListMultimapCache("list-multimap-cache"));
    multimap("RListMultimapCacheNative", client.getListMultimapCacheNative("list-multimap-native"));
    multimap("RSetMultimap", client.getSetMultimap("set-multimap"));
    multimap("RSetMultimapCache", client.getSetMultimapCache("set-multimap-cache"));
    multimap("RSetMultimapCacheNative", client.getSetMultimapCacheNative("set-multimap-native"));
    var visitors = client.getLiveObjectService();
    use(
        "RLiveObjectService",
        round -> visitors.persist(new Visitor(round)).setVisits(round),
        rounds -> expect(rounds - 1, visitors.get(Visitor.class, rounds - 1).getVisits()));
    var places = client.<Integer>getGeo("places");
    use(
        "RGeo",
        round -> places.add(13.0 + round / 1000.0, 52, round),
        rounds -> {
          expect(69, Math.round(places.dist(0, 1, GeoUnit.METERS)));
          var near = GeoSearchArgs.from(13.0, 52.0).radius(100, GeoUnit.METERS);
          expect(Set.of(0, 1), new HashSet<>(places.search(near)));
        });
    var series = client.<Integer, String>getTimeSeries("series");
    use(
        "RTimeSeries",
        round -> series.add(round, -round, "label", HOUR),
        rounds -> expect(List.of(0, -1, -2), List.copyOf(series.range(0, 2))));
    var ring = client.<Integer>getRingBuffer("ring");
    ring.trySetCapacity(3);
    use(
        "RRingBuffer",
        ring::add,
        rounds -> expect(List.of(rounds - 3, rounds - 2, rounds - 1), ring.readAll()));
  }

  void multimap(String name, RMultimap<Integer, Integer> map) {
    use(
        name,
        round -> {
          expect(true, map.put(round % 3, round));
          if (map instanceof RMultimapCache<Integer, Integer> cache) {
            expect(true, cache.expireKey(round % 3, 1, TimeUnit.HOURS));
          }
        },
        rounds -> expect(rounds, map.size()));
  }

  void queues() {
    var taken = ConcurrentHashMap.<Integer>newKeySet();
    var jobs = client.<Integer>getBlockingQueue("jobs");
    jobs.subscribeOnElements(
        (Integer job) -> {
          taken.add(job);
          return CompletableFuture.completedFuture(null);
        });
    use("RBlockingQueue", jobs::add, rounds -> until(() -> taken.equals(numbers(rounds))));
    queue("RQueue", client.getQueue("queue"));
    queue("RDeque", client.getDeque("deque"));
    queue("RBlockingDeque", client.getBlockingDeque("blocking-deque"));
    queue("RPriorityQueue", client.getPriorityQueue("priority-queue"));
    queue("RPriorityDeque", client.getPriorityDeque("priority-deque"));
    queue("RPriorityBlockingQueue", client.getPriorityBlockingQueue("priority-blocking-queue"));
    queue("RPriorityBlockingDeque", client.getPriorityBlockingDeque("priority-blocking-deque"));
    var handed = client.<Integer>getTransferQueue("handed");
    use(
        "RTransferQueue",
        round -> {
          var taker = handed.takeAsync();
          handed.transfer(round);
          expect(round, taker.get(LIMIT, TimeUnit.SECONDS));
        },
        rounds -> expect(0, handed.size()));
    var later = client.<Integer>getBlockingQueue("later");
    var delayed = client.getDelayedQueue(later);
    use(
        "RDelayedQueue",
        round -> delayed.offer(round, 100, TimeUnit.MILLISECONDS),
        rounds -> {
          var arrived = new HashSet<Integer>();
          while (arrived.size() < rounds) {
            arrived.add(Objects.requireNonNull(later.poll(LIMIT, TimeUnit.SECONDS)));
          }
          expect(numbers(rounds), arrived);
          delayed.destroy();
        });
    var bounded = client.<Integer>getBoundedBlockingQueue("bounded");
    bounded.trySetCapacity(1);
    use(
        "RBoundedBlockingQueue",
        round -> {
          expect(true, bounded.offer(round));
          expect(false, bounded.offer(round));
          expect(round, bounded.take());
        },
        rounds -> expect(1, bounded.remainingCapacity()));
  }

  void queue(String name, RQueue<Integer> queue) {
    use(
        name,
        round -> {
          expect(true, queue.add(round));
          expect(true, queue.add(round));
          expect(round / 2, queue.poll());
        },
        rounds -> expect(rounds, queue.size()));
  }

  void locks() {
    lock("RLock", client.getLock("lock"));
    lock("RFairLock", client.getFairLock("fair-lock"));
    lock("RSpinLock", client.getSpinLock("spin-lock"));
    lock("RFencedLock", client.getFencedLock("fenced-lock"));
    lock("RNonReentrantLock", client.getNonReentrantLock("simple-lock"));
    lock("RNonReentrantFairLock", client.getNonReentrantFairLock("simple-fair-lock"));
    var one = client.getLock("one-lock");
    var both = client.getMultiLock(one, client.getLock("other-lock"));
    use(
        "RMultiLock",
        round -> {
          both.lock();
          expect(true, one.isLocked());
          both.unlock();
        },
        rounds -> expect(false, one.isLocked()));
    var shared = client.getReadWriteLock("shared-lock");
    use(
        "RReadWriteLock",
        round -> {
          shared.readLock().lock();
          expect(false, shared.writeLock().tryLock());
          shared.readLock().unlock();
          expect(true, shared.writeLock().tryLock());
          shared.writeLock().unlock();
        },
        rounds -> expect(false, shared.readLock().isLocked()));
    var semaphore = client.getSemaphore("semaphore");
    semaphore.trySetPermits(2);
    use(
        "RSemaphore",
        round -> {
          semaphore.acquire(2);
          expect(false, semaphore.tryAcquire());
          semaphore.release(2);
        },
        rounds -> expect(2, semaphore.availablePermits()));
    var permits = client.getPermitExpirableSemaphore("permits");
    permits.trySetPermits(1);
    use(
        "RPermitExpirableSemaphore",
        round -> permits.release(permits.acquire(1, TimeUnit.HOURS)),
        rounds -> expect(1, permits.availablePermits()));
    var limiter = client.getRateLimiter("limiter");
    limiter.trySetRate(RateType.OVERALL, 2, HOUR);
    use(
        "RRateLimiter",
        round -> expect(round < 2, limiter.tryAcquire()),
        rounds -> expect(0L, limiter.availablePermits()));
    use(
        "RCountDownLatch",
        round -> {
          var latch = client.getCountDownLatch("latch");
          expect(true, latch.trySetCount(1));
          latch.countDown();
          expect(true, latch.await(LIMIT, TimeUnit.SECONDS));
        },
        rounds -> expect(0L, client.getCountDownLatch("latch").getCount()));
  }

  /** Two threads count under the lock, and no count is lost. */
  void lock(String name, RLock lock) {
    var count = client.<Integer>getBucket("count:" + name);
    count.set(0);
    Action add =
        () -> {
          lock.lock();
          try {
            count.set(count.get() + 1);
          } finally {
            lock.unlock();
          }
        };
    use(
        name,
        round -> {
          var other = new Thread(() -> attempt(name, add));
          other.start();
          add.run();
          other.join();
        },
        rounds -> {
          expect(2 * rounds, count.get());
          expect(false, lock.isLocked());
        });
  }

  void messages() {
    var heard = ConcurrentHashMap.<String>newKeySet();
    var topic = client.getTopic("news");
    topic.addListener(Integer.class, (channel, number) -> heard.add("topic " + number));
    use("RTopic", topic::publish, rounds -> until(() -> heard.contains("topic " + (rounds - 1))));
    var pattern = client.getPatternTopic("other*");
    pattern.addListener(Integer.class, (like, channel, number) -> heard.add("pattern " + number));
    use(
        "RPatternTopic",
        round -> client.getTopic("other-news").publish(round),
        rounds -> until(() -> heard.contains("pattern " + (rounds - 1))));
    var sharded = client.getShardedTopic("sharded-news");
    sharded.addListener(Integer.class, (channel, number) -> heard.add("sharded " + number));
    use(
        "RShardedTopic",
        sharded::publish,
        rounds -> until(() -> heard.contains("sharded " + (rounds - 1))));
    var reliable = client.getReliableTopic("reliable-news");
    reliable.addListener(Integer.class, (channel, number) -> heard.add("reliable " + number));
    use(
        "RReliableTopic",
        reliable::publish,
        rounds ->
            until(
                () ->
                    IntStream.range(0, rounds)
                        .allMatch(number -> heard.contains("reliable " + number))));
    var stream = client.<String, Integer>getStream("stream");
    stream.createGroup(StreamCreateGroupArgs.name("group").id(StreamMessageId.ALL).makeStream());
    use(
        "RStream",
        round -> {
          var id = stream.add(StreamAddArgs.entry("number", round));
          var args = StreamReadGroupArgs.neverDelivered().count(1).timeout(HOUR);
          var entries = stream.readGroup("group", "consumer", args);
          expect(Map.of(id, Map.of("number", round)), entries);
          expect(1L, stream.ack("group", id));
        },
        rounds -> {
          expect((long) rounds, stream.size());
          expect(0L, stream.getPendingInfo("group").getTotal());
        });
  }

  /** Each listener waits for the keyspace event of its own command. */
  void listeners() {
    var heard = ConcurrentHashMap.<String>newKeySet();
    var list = client.<Integer>getList("heard-list");
    list.addListener((ListAddListener) name -> heard.add("rpush"));
    list.addListener((ListSetListener) name -> heard.add("lset"));
    list.addListener((ListInsertListener) name -> heard.add("linsert"));
    list.addListener((ListRemoveListener) name -> heard.add("lrem"));
    list.addListener((ListTrimListener) name -> heard.add("ltrim"));
    list.addListener((DeletedObjectListener) name -> heard.add("del"));
    var set = client.<Integer>getSet("heard-set");
    set.addListener((SetAddListener) name -> heard.add("sadd"));
    set.addListener((SetRemoveListener) name -> heard.add("srem"));
    set.addListener((SetRemoveRandomListener) name -> heard.add("spop"));
    var map = client.<Integer, Integer>getMap("heard-map");
    map.addListener((MapPutListener) (name, field) -> heard.add("hset"));
    map.addListener((MapRemoveListener) (name, field) -> heard.add("hdel"));
    var scores = client.<Integer>getScoredSortedSet("heard-scores");
    scores.addListener((ScoredSortedSetAddListener) name -> heard.add("zadd"));
    scores.addListener((ScoredSortedSetRemoveListener) name -> heard.add("zrem"));
    var counter = client.getAtomicLong("heard-counter");
    counter.addListener((IncrByListener) name -> heard.add("incrby"));
    use(
        "listeners",
        round -> {
          list.addAll(List.of(1, 2));
          list.set(0, 3);
          list.addAfter(3, 4);
          list.remove(Integer.valueOf(2));
          list.trim(0, 0);
          list.delete();
          set.addAll(List.of(1, 2));
          set.remove(1);
          set.removeRandom();
          map.fastPut(1, 1);
          map.fastRemove(1);
          scores.add(1, 1);
          scores.remove(1);
          counter.incrementAndGet();
        },
        rounds -> until(() -> heard.size() == 14));
  }

  void programs() {
    use(
        "RBatch",
        round -> {
          var mode = BatchOptions.ExecutionMode.REDIS_WRITE_ATOMIC;
          var batch = client.createBatch(BatchOptions.defaults().executionMode(mode));
          batch.getSet("batch").addAsync(round);
          RFuture<Long> count = batch.getAtomicLong("batch-count").incrementAndGetAsync();
          expect(List.of(true, round + 1L), batch.execute().getResponses());
          expect(round + 1L, count.toCompletableFuture().join());
        },
        rounds -> expect(rounds, client.getSet("batch").size()));
    use(
        "RTransaction",
        round -> {
          var transaction = client.createTransaction(TransactionOptions.defaults());
          transaction.<Integer, Integer>getMap("bought").put(round, round);
          transaction.<Integer>getSet("sold").add(round);
          if (round % 2 == 0) {
            transaction.commit();
          } else {
            transaction.rollback();
          }
        },
        rounds -> {
          expect((rounds + 1) / 2, client.getMap("bought").size());
          expect((rounds + 1) / 2, client.getSet("sold").size());
        });
    var script = client.getScript();
    var digest = script.scriptLoad("return redis.call('incrby', KEYS[1], 2)");
    use(
        "RScript",
        round ->
            expect(
                2L * round + 2,
                script.evalSha(
                    RScript.Mode.READ_WRITE, digest, RScript.ReturnType.LONG, List.of("scripted"))),
        rounds -> expect(List.of(true), script.scriptExists(digest)));
    var function = client.getFunction();
    function.loadAndReplace(
        "counters",
        "redis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)");
    use(
        "RFunction",
        round ->
            expect(
                round + 1L,
                function.call(FunctionMode.WRITE, "add", FunctionResult.LONG, List.of("called"))),
        rounds -> expect("counters", function.list().get(0).getName()));
    client.getRemoteService().register(Doubler.class, number -> 2 * number);
    var patient = RemoteInvocationOptions.defaults().expectAckWithin(LIMIT, TimeUnit.SECONDS);
    var remote = client.getRemoteService().get(Doubler.class, patient);
    use(
        "RRemoteService",
        round -> expect(2 * round, remote.twice(round)),
        rounds -> client.getRemoteService().deregister(Doubler.class));
    var executor = client.getExecutorService("executor");
    executor.registerWorkers(WorkerOptions.defaults().workers(1));
    use(
        "RScheduledExecutorService",
        round -> expect(2 * round, executor.submit(new Twice(round)).get(LIMIT, TimeUnit.SECONDS)),
        rounds -> expect(0, executor.getTaskCount()));
  }

  @REntity
  public static class Visitor {
    @RId private Integer number;
    private Integer visits;

    public Visitor() {}

    Visitor(int number) {
      this.number = number;
    }

    public Integer getNumber() {
      return number;
    }

    public Integer getVisits() {
      return visits;
    }

    public void setVisits(Integer visits) {
      this.visits = visits;
    }
  }

  public record Twice(int number) implements Callable<Integer>, Serializable {
    @Override
    public Integer call() {
      return 2 * number;
    }
  }

  public interface Doubler {
    int twice(int number);
  }

  interface Condition {
    boolean holds() throws Exception;
  }

  static void until(Condition condition) throws Exception {
    var end = System.nanoTime() + TimeUnit.SECONDS.toNanos(LIMIT);
    while (!condition.holds()) {
      expect(true, System.nanoTime() < end);
      Thread.sleep(10);
    }
  }

  static void expect(Object expected, Object actual) {
    var same =
        expected instanceof Number one && actual instanceof Number other
            ? one.doubleValue() == other.doubleValue()
            : Objects.equals(expected, actual);
    if (!same) {
      throw new AssertionError("expected " + expected + ", got " + actual);
    }
  }
}
