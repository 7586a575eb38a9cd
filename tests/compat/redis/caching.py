"""redis-py's client-side cache: clients read through it while others change the keys."""

import subprocess
import threading

import redis
from redis.cache import CacheConfig, CacheEntryStatus, CacheKey

from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import converges, eventually

KEYS = [f"count:{number}" for number in range(20)]
READS = 2000  # of each reader


def cached(nodes: Nodes, ordinal: int) -> redis.Redis:
    address = {"host": nodes.address, "port": nodes.port(ordinal, 3)}
    return redis.Redis(**address, protocol=3, cache_config=CacheConfig(max_size=1000))


def run(nodes: Nodes) -> None:
    own_writes(nodes)
    writers = [redis.Redis(host=nodes.address, port=nodes.port(n, 3)) for n in range(3)]
    readers = [cached(nodes, n) for n in range(3)]
    for key in KEYS:
        writers[0].set(key, 0)
    done, failures, hits = threading.Event(), [], []

    def write(client: redis.Redis) -> None:
        turn = 0
        while not done.wait(0.001):
            client.incr(KEYS[turn % len(KEYS)])
            turn += 1

    def read(client: redis.Redis) -> None:
        last = dict.fromkeys(KEYS, 0)
        from_cache = 0
        for turn in range(READS):
            key = KEYS[turn // 5 % len(KEYS)]
            entry = client.get_cache().get(CacheKey("GET", (key,), ("GET", key)))
            from_cache += entry is not None and entry.status == CacheEntryStatus.VALID
            value = int(client.get(key))
            if value < last[key]:
                failures.append(f"{key} went back from {last[key]} to {value}")
            last[key] = value
        hits.append(from_cache)

    threads = [threading.Thread(target=write, args=(client,)) for client in writers]
    reading = [threading.Thread(target=read, args=(client,)) for client in readers]
    for thread in threads + reading:
        thread.start()
    for thread in reading:
        thread.join(120)
        assert not thread.is_alive(), "a reader hangs"
    done.set()
    for thread in threads:
        thread.join(60)
    assert not failures, failures[:5]
    assert len(hits) == 3 and min(hits) > READS / 10, hits
    final = [int(value) for value in writers[0].mget(KEYS)]
    for client in readers:
        # Every client learns of the last change, although it reads only from its cache.
        converges("the last values", lambda: [int(client.get(key)) for key in KEYS] == final)
        assert client.get_cache().size >= len(KEYS)
    whatever_changes_a_key(nodes, readers)
    print(f"{3 * READS} reads through caches of redis-py, {sum(hits)} of them without the node")


def own_writes(nodes: Nodes) -> None:
    """A client reads its own write at once."""
    client = cached(nodes, 1)
    for number in range(200):
        client.set("own", number)
        assert int(client.get("own")) == int(client.get("own")) == number


def whatever_changes_a_key(nodes: Nodes, readers: list[redis.Redis]) -> None:
    """Expiry, a gRPC client, FLUSHDB and the loss of the leader."""

    def expect(value, why: str) -> None:
        for client in readers:
            converges(why, lambda: client.get("other") == value)

    plain = redis.Redis(host=nodes.address, port=nodes.port(0, 3))
    plain.set("other", 1, px=6000)
    expect(b"1", "a value")
    expect(None, "its end")
    plain.set("other", 2)
    expect(b"2", "another value")
    larder = [nodes.binary, "--endpoints", nodes.endpoint(2)]
    subprocess.run([*larder, "set", "other", "3"], check=True, timeout=60, stdout=subprocess.DEVNULL)
    expect(b"3", "the value of a gRPC client")
    plain.flushdb()
    expect(None, "FLUSHDB")
    plain.set("other", 4)
    expect(b"4", "a value after FLUSHDB")
    killed = leader(nodes)
    nodes.kill(killed)
    others = [n for n in range(3) if n != killed]
    client = redis.Redis(host=nodes.address, port=nodes.port(others[0], 3))
    eventually("a new leader", lambda: client.set("other", 5))
    for ordinal in others:
        converges("a value after the leader", lambda: readers[ordinal].get("other") == b"5")
    nodes.start(killed)
    nodes.wait_ready()
