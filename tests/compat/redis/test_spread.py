"""A spread keyspace for Redis clients: with one address, and as a Redis Cluster."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import redis
import spread_compare
from real_cluster import SLOTS, RealCluster
from redis.crc import key_slot
import pytest
from harness import tools
from harness.fixtures import new_nodes
from harness.resp import Connection
from harness.shards import LIMIT, RANGES, Shards
from harness.timeouts import converges, eventually

pytestmark = pytest.mark.lane("redis", "others")

HERE = Path(__file__).resolve().parent
SEQUENCES = int(os.environ.get("REDIS_SPREAD_SEQUENCES", "40"))
FIRST_SEED = int(os.environ.get("REDIS_SEED", "0"))
PROGRAMS = HERE / "libraries" / "python"
REQUIREMENTS = "tests/compat/redis/libraries/python/requirements.txt"
# A key of each shard.
KEYS = ["b", "foo", "c"]


def start(stack: ExitStack, command: list, output: Path, **env: str) -> subprocess.Popen:
    """Starts a program, which ends with the stack at the latest."""
    with open(output, "wb") as file:
        process = subprocess.Popen(command, env=os.environ | env, stdout=file, stderr=file)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def benchmark(nodes: Shards, *more: str) -> list:
    where = ["-h", nodes.address, "-p", str(nodes.port(0, 4))]
    return ["redis-benchmark", "--cluster", *where, "-t", "set", "-c", "3", "-r", "1000", *more]


def rebalance_and_failover(nodes: Shards, home: Path, stack: ExitStack) -> None:
    """redis-py and redis-benchmark follow the slots while they move, and after a leader's death."""
    said = home / "redis-py"
    command = [tools.python_with(REQUIREMENTS), PROGRAMS / "redis_cluster.py"]
    program = start(stack, command, said, REDIS_NODES=nodes.cluster_nodes())
    eventually("redis-py", lambda: "ready\n" in said.read_text() or program.poll(), LIMIT)
    command = [nodes.binary, "--endpoints", nodes.endpoint(0), "keyspace", "spread", "default"]
    spreading = start(stack, command, home / "spread")
    # redis-benchmark uses only the primaries that have slots when it starts.
    eventually("three primaries", lambda: b"size:3" in nodes.ask(0, "CLUSTER", "INFO"), LIMIT)
    load = start(stack, benchmark(nodes, "-q", "-n", "1000000000"), home / "benchmark")
    assert spreading.wait(LIMIT) == 0, (home / "spread").read_text()
    nodes.wait_for_straight_writes()
    assert load.poll() is None, (home / "benchmark").read_text()
    # It ends with any broken connection.
    load.kill()
    nodes.fail_over()
    nodes.wait_for_straight_writes()
    # The program expects only its own keys with this prefix.
    ours = redis.Redis(nodes.address, nodes.port(0, 3))
    assert ours.delete(*ours.keys("key:{*")) > 0
    assert ours.set("leader-killed", "yes")
    assert program.wait(LIMIT) == 0, said.read_text()
    print(f"redis-py on a spread keyspace: {said.read_text().splitlines()[-1]}")
    command = benchmark(nodes, "-n", "300")
    assert nodes.goes_straight(
        lambda: subprocess.run(command, capture_output=True, timeout=LIMIT, check=True)
    )


def detours_are_noticed(nodes: Shards) -> None:
    """The check of the clients fails for one SET that is redirected, or that a proxy takes."""
    leaders = nodes.leaders()
    follower = next(one for one in nodes.processes if one not in leaders)

    def passes(*more: tuple[int, str, int]) -> bool:
        sets = [(leader, key, 4) for leader, key in zip(leaders, KEYS, strict=True)] + [*more]
        return nodes.goes_straight(
            lambda: [nodes.ask(ordinal, "SET", key, 1, kind=kind) for ordinal, key, kind in sets]
        )

    assert passes()
    for detour in (leaders[0], KEYS[1], 3), (leaders[0], KEYS[1], 4), (follower, KEYS[2], 3):
        assert not passes(detour), detour


def topology(nodes: Shards) -> None:
    """All nodes show the slots of each shard, its leader first, then its other running nodes."""
    expected = set()
    for shard, leader, ranges in zip(nodes.shards, nodes.leaders(), RANGES, strict=True):
        others = (one for one in shard if one in nodes.processes and one != leader)
        replicas = frozenset(nodes.port(one, 4) for one in others)
        expected |= {(*one, nodes.port(leader, 4), replicas) for one in ranges}

    def agree(ordinal: int) -> bool:
        client = redis.Redis(nodes.address, nodes.port(ordinal, 4), protocol=3)
        slots = client.execute_command("CLUSTER", "SLOTS")
        found = {(*one[:2], one[2][1], frozenset(node[1] for node in one[3:])) for one in slots}
        assert found == expected and slots == sorted(slots), slots
        found = set()
        for shard in client.execute_command("CLUSTER", "SHARDS"):
            primary, *replicas = (node[b"port"] for node in shard[b"nodes"])
            ranges = zip(shard[b"slots"][::2], shard[b"slots"][1::2], strict=True)
            found |= {(*one, primary, frozenset(replicas)) for one in ranges}
        assert found == expected, found
        return True

    for ordinal in nodes.processes:
        converges(f"the slots on node {ordinal}", lambda ordinal=ordinal: agree(ordinal))
    # This compares CLUSTER NODES of all nodes.
    command = ["redis-cli", "--cluster", "check", f"{nodes.address}:{nodes.port(0, 4)}"]
    checked = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT).stdout
    assert "All nodes agree" in checked and f"All {SLOTS} slots covered" in checked, checked
    ids = {nodes.ask(ordinal, "CLUSTER", "MYSHARDID") for ordinal in nodes.processes}
    assert len(ids) == len(nodes.shards), ids


def redirects(nodes: Shards) -> None:
    """Only the leader of a key's shard runs a command, and the replies of a pipeline keep order."""
    leaders = nodes.leaders()
    assert nodes.ask(0, "FLUSHDB") == b"+OK\r\n"
    moved = [
        f"-MOVED {key_slot(key.encode())} {nodes.address}:{nodes.port(leader, 4)}\r\n".encode()
        for key, leader in zip(KEYS, leaders, strict=True)
    ]
    for ordinal in sorted(nodes.processes, key=lambda ordinal: ordinal not in leaders):
        node = Connection(nodes.address, nodes.port(ordinal, 4))
        node.send(*(["SET", key, key] for key in KEYS))
        for leader, redirect in zip(leaders, moved, strict=True):
            assert node.reply() == (b"+OK\r\n" if leader == ordinal else redirect)
        if ordinal not in leaders:
            node.send(["READONLY"], *(["STRLEN", key] for key in KEYS))
            assert [node.reply() for _ in range(4)] == [b"+OK\r\n", *moved[:2], b":1\r\n"]
    node = Connection(nodes.address, nodes.port(0, 4))
    node.send(["MULTI"], ["INCR", "{foo}n"], ["EXEC"], ["MGET", *KEYS])
    replies = [node.reply() for _ in range(4)]
    assert replies[1] == moved[1] and replies[2].startswith(b"-EXECABORT"), replies
    assert replies[3] == b"*3\r\n$1\r\nb\r\n$3\r\nfoo\r\n$1\r\nc\r\n", replies

    for key, owner in zip(KEYS, leaders, strict=True):
        only, slot = f"*1\r\n${len(key)}\r\n{key}\r\n".encode(), key_slot(key.encode())
        assert nodes.ask(owner, "KEYS", "*") == only and nodes.ask(owner, "DBSIZE") == b":1\r\n"
        assert b"db0:keys=1," in nodes.ask(owner, "INFO", "keyspace")
        assert nodes.ask(owner, "CLUSTER", "GETKEYSINSLOT", slot, 9) == only
        assert nodes.ask(owner, "CLUSTER", "COUNTKEYSINSLOT", slot ^ 1) == b":0\r\n"
        for leader in leaders:
            count = nodes.ask(leader, "CLUSTER", "COUNTKEYSINSLOT", slot)
            assert count == b":%d\r\n" % (leader == owner), count
    for wrong in ["COUNTKEYSINSLOT", SLOTS], ["GETKEYSINSLOT", 0, -1]:
        assert nodes.ask(0, "CLUSTER", *wrong).startswith(b"-ERR Invalid slot")

    # In an ordinary keyspace, the shard of each node has all slots.
    nodes.larder("keyspace", "create", "1", "--shard", "0")
    node = Connection(nodes.address, nodes.port(leaders[1], 4))
    node.send(["SELECT", 1], ["CLUSTER", "SLOTS"], ["MSETNX", "b", 1, "foo", 2])
    assert node.reply() == b"+OK\r\n" and node.reply().startswith(b"*1\r\n*3\r\n:0\r\n:16383\r\n")
    assert node.reply() == b":1\r\n"
    assert b"on shard 0" in node.ask("CLUSTER", "COUNTKEYSINSLOT", 0)
    node = Connection(nodes.address, nodes.port(leaders[0], 4))
    assert node.ask("SELECT", 1) == b"+OK\r\n"
    assert node.ask("CLUSTER", "COUNTKEYSINSLOT", key_slot(b"foo")) == b":1\r\n"
    assert node.ask("CLUSTER", "GETKEYSINSLOT", key_slot(b"b"), 9) == b"*1\r\n$1\r\nb\r\n"


def commands_for_all_nodes(nodes: Shards) -> None:
    """Libraries add up the counts of all nodes, and change functions on every primary."""

    def counts(name: str, kind: int) -> list[int]:
        replies = (nodes.ask(one, "PUBSUB", name, "foo", kind=kind) for one in nodes.processes)
        return [int(reply.split(b":")[-1]) for reply in replies]

    subscribers = [Connection(nodes.address, nodes.port(one, 4)) for one in nodes.processes]
    for subscribe, count in ("SUBSCRIBE", "NUMSUB"), ("SSUBSCRIBE", "SHARDNUMSUB"):
        for subscriber in subscribers:
            subscriber.ask(subscribe, "foo")
        # The usual port counts all, once the nodes know of each other's subscribers.
        converges(count, lambda count=count: set(counts(count, 3)) == {len(subscribers)})
        converges(f"{count} of each node", lambda count=count: set(counts(count, 4)) == {1})
    for subscriber in subscribers:
        subscriber.close()

    client = redis.RedisCluster(nodes.address, nodes.port(0, 4))
    code = "#!lua name=all\nredis.register_function('everywhere', function() return {} end)"
    assert len(client.function_load(code.format(7))) == len(nodes.shards)
    assert [client.fcall("everywhere", 1, key) for key in KEYS] == [7, 7, 7]
    assert b"already exists" in nodes.ask(0, "FUNCTION", "LOAD", code.format(8))
    payload = redis.Redis(nodes.address, nodes.port(0, 3)).function_dump()
    client.function_delete("all")
    assert b"not found" in nodes.ask(0, "FUNCTION", "DELETE", "all", kind=3)
    client.function_restore(payload)
    assert client.fcall("everywhere", 1, KEYS[0]) == 7


def notifications(nodes: Shards) -> None:
    """A subscriber hears of the keys of its node's shard, or on the usual port of all keys."""
    leader = nodes.leaders()[1]
    usual, of_cluster = (Connection(nodes.address, nodes.port(leader, kind)) for kind in (3, 4))
    for subscriber in usual, of_cluster:
        assert subscriber.ask("SUBSCRIBE", "__keyevent@0__:set").endswith(b":1\r\n")

    def heard(subscriber: Connection, count: int) -> list[str]:
        return [subscriber.reply().split()[-1].decode() for _ in range(count)]

    for key in KEYS:
        assert nodes.ask(0, "SET", key, 1, kind=3) == b"+OK\r\n"
    assert set(heard(usual, len(KEYS))) == set(KEYS)
    assert nodes.ask(0, "SET", "{foo}last", 1, kind=3) == b"+OK\r\n"
    assert heard(of_cluster, 2) == ["foo", "{foo}last"]
    usual.close()
    of_cluster.close()


def beside_redis(nodes: Shards, home: Path, stack: ExitStack, cluster: RealCluster) -> None:
    address = (nodes.address, 6379)
    settings = ["--bind", address[0], "--port", str(address[1]), "--save", "", "--dir", home]
    start(stack, ["redis-server", *settings], home / "redis")
    eventually("Redis", lambda: Connection(*address).ask("PING") == b"+PONG\r\n")
    cluster.form()
    ours, theirs = (nodes.address, nodes.port(0, 3)), (nodes.address, cluster.ports[0])
    spread_compare.run(ours, address, theirs, range(FIRST_SEED, FIRST_SEED + SEQUENCES))


def django(nodes: Shards) -> None:
    """Django's `set_many` is a MULTI across slots."""
    nodes.larder("keyspace", "spread", "default", "--split-multi")
    assert nodes.ask(0, "SET", "leader-killed", "yes", kind=3) == b"+OK\r\n"
    env = os.environ | {"REDIS_URL": f"redis://{nodes.address}:{nodes.port(0, 3)}"}
    backend = "django.core.cache.backends.redis.RedisCache"
    command = [tools.python_with(REQUIREMENTS), PROGRAMS / "django_cache.py", backend]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0 and "all methods" in done.stdout, done.stderr
    print("Django on a spread keyspace: all methods of the cache")


def test_spread(binary: str) -> None:
    with ExitStack() as stack:
        nodes = stack.enter_context(new_nodes(binary, Shards, sizes=[1, 1, 3]))
        home = nodes.home
        cluster = stack.enter_context(RealCluster(nodes.address, home, 1))
        nodes.start_all()
        rebalance_and_failover(nodes, home, stack)
        topology(nodes)
        detours_are_noticed(nodes)
        redirects(nodes)
        commands_for_all_nodes(nodes)
        notifications(nodes)
        beside_redis(nodes, home, stack, cluster)
        django(nodes)
