"""Values of 8 MiB and large transactions, on three nodes with the chart's 512Mi."""

import random
import re
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from pathlib import Path

from redis import Redis, ResponseError

import pytest
from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import converges

pytestmark = [pytest.mark.lane("redis", "others"), pytest.mark.idle, pytest.mark.optimized]

MIB = 1 << 20
LIMIT = 8 * MIB
VALUE = random.Random(0).randbytes(LIMIT)


def connect(nodes: Nodes, ordinal: int) -> Redis:
    return Redis(nodes.address, nodes.port(ordinal, 3), socket_timeout=120, retry=None)


def larder(nodes: Nodes, *arguments: object, stdin: bytes = b"") -> bytes:
    command = [nodes.binary, "--endpoints", nodes.endpoint(0), *map(str, arguments)]
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def refusal(call: Callable[[], object]) -> str:
    try:
        call()
    except ResponseError as error:
        return str(error)
    raise AssertionError("it was not refused")


def store(client: Redis) -> None:
    client.set("string", VALUE)
    client.hset("hash", mapping={"small": "1", "large": VALUE})
    client.rpush("list", "small", VALUE)
    client.sadd("set", VALUE)
    client.xadd("stream", {"large": VALUE}, id="1-1")


def has_all(client: Redis) -> bool:
    return (
        client.get("string") == VALUE
        and client.hgetall("hash") == {b"small": b"1", b"large": VALUE}
        and client.lrange("list", 0, -1) == [b"small", VALUE]
        and client.smembers("set") == {VALUE}
        and client.xrange("stream") == [(b"1-1", {b"large": VALUE})]
    )


def commands(client: Redis, other: Redis) -> None:
    """Each way to write a large value, and each way to get it back."""
    store(client)
    assert has_all(other)
    assert client.getrange("string", LIMIT - 3, LIMIT) == VALUE[-3:]
    assert client.getset("string", VALUE[1:]) == VALUE and client.append("string", "x") == LIMIT
    assert client.restore("copy", 0, client.dump("hash")) and client.hget("copy", "large") == VALUE
    assert client.rpop("list") == VALUE and client.spop("set") == VALUE
    script = "redis.call('rpush', KEYS[1], ARGV[1]); return redis.call('lindex', KEYS[1], -1)"
    assert client.eval(script, 1, "jobs", VALUE) == VALUE
    assert other.blpop(["jobs"], 0) == (b"jobs", VALUE)
    group = client.xgroup_create("stream", "group", 0) and client.xreadgroup
    assert group("group", "consumer", {"stream": ">"})[0][1][0][1] == {b"large": VALUE}
    both = client.pipeline().hget("hash", "large").hdel("hash", "large").execute()
    assert both == [VALUE, 1]
    many = client.pipeline(transaction=False).set("a", VALUE).incr("n").get("a").getdel("a")
    assert many.execute() == [True, 1, VALUE, VALUE]
    with other.pubsub(ignore_subscribe_messages=True) as subscriber:
        subscriber.subscribe("channel")
        converges("the subscription", lambda: client.pubsub_numsub("channel")[0][1] == 1)
        client.pipeline().setex("result", 60, VALUE[MIB:]).publish("channel", VALUE).execute()
        client.publish("channel", "small")
        messages = subscriber.listen()
        assert [next(messages)["data"] for _ in range(2)] == [VALUE, b"small"]
    client.flushall()


def beyond_the_limit(client: Redis) -> None:
    """The error says what would do, and the neighbours of the command still run."""
    assert client.config_get("proto-max-bulk-len") == {"proto-max-bulk-len": str(LIMIT)}
    for size, memory in [(LIMIT + 1, "513Mi"), (20 * MIB, "1280Mi")]:
        three = client.pipeline(transaction=False).set("a", 1).set("b", bytes(size)).set("c", 1)
        first, error, last = three.execute(raise_on_error=False)
        assert first is True and last is True and str(error).endswith(memory), error
    assert "513Mi" in refusal(lambda: client.setrange("b", LIMIT, "x"))
    assert client.delete("a", "b", "c") == 2


def transactions(client: Redis) -> None:
    """Commands that use no data keep their places among 100,000 others."""
    many, expected = client.pipeline(), []
    for number in range(100_000):
        if number % 30_000 == 7:
            many.echo(number).eval("return redis.call('get', KEYS[1])", 1, f"key:{number - 1}")
            expected += [b"%d" % number, b"%d" % (number - 1)]
        many.set(f"key:{number}", number)
        expected.append(True)
    assert many.execute() == expected and client.dbsize() == 100_000
    for number in range(3):
        many.set(f"key:{number}", VALUE)
    assert "a transaction may have" in refusal(many.execute) and client.get("key:0") == b"0"
    client.flushall()


def beside_large_values(client: Redis, other: Redis) -> None:
    """Large values that displace the history do not starve a transaction that reads other keys."""
    many = client.pipeline()
    for number in range(5000):
        many.hset(f"job:{number}", "data", VALUE[:2000])
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(many.execute)
        while not done.done():
            other.set("large", VALUE)
    assert done.result() == [1] * 5000
    client.flushall()


def out_and_back(nodes: Nodes, client: Redis) -> None:
    store(client)
    backup = nodes.home / "backup"
    larder(nodes, "backup", backup)
    dump = larder(nodes, "dump")
    client.flushall()
    larder(nodes, "restore", backup)
    assert has_all(client)
    client.flushall()
    larder(nodes, "load", "-", stdin=dump)
    assert has_all(client)
    larder(nodes, "set", "string", "-", stdin=VALUE)
    assert larder(nodes, "get", "string") == VALUE + b"\n"
    assert re.search(rb"value_bytes\D+(8 MiB|8\.0 MiB|8388608)", larder(nodes, "limits", "get"))


def many_writes(nodes: Nodes, number: int) -> bool:
    """Whether 100,000 writes are applied. A full node may refuse them while it has others."""
    write = b"SET many:%d:%%d %s\r\n" % (number, b"x" * 100)
    request = b"MULTI\r\n" + b"".join(write % key for key in range(100_000)) + b"EXEC\r\n"
    with socket.create_connection((nodes.address, nodes.port(number % 3, 3)), 120) as connection:
        connection.sendall(request)
        *_, last = islice(connection.makefile("rb"), 100_002)
    assert last.startswith((b"*100000", b"-EXECABORT", b"-TRYAGAIN")), last
    return last.startswith(b"*")


def full_nodes(nodes: Nodes) -> None:
    """Clients of all nodes swap large values in a full cache, and a node then loads a snapshot."""
    larder(nodes, "keyspace", "set", "default", "--policy", "allkeys")

    def swap(number: int) -> None:
        client = connect(nodes, number % 3)
        for turn in range(8):
            key = f"full:{number}:{turn}"
            client.set(key, VALUE)
            assert turn % 4 or client.getset(key, VALUE) in (VALUE, None)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(swap, range(6)))
        outcomes = list(pool.map(partial(many_writes, nodes), range(3)))
    converges("a transaction to find memory", lambda: any(outcomes) or many_writes(nodes, 0))
    client = connect(nodes, 0)
    assert client.info("stats")["evicted_keys"] > 0
    # SIEVE may evict one new key for the next. From then on, a missing key is a lost one.
    for _ in range(3):
        larder(nodes, "keyspace", "set", "default", "--policy", "allkeys")
        client.delete("string", "hash", "list", "set", "stream")
        store(client)
        larder(nodes, "keyspace", "set", "default", "--policy", "noeviction")
        if has_all(client):
            break
        print("a new key was evicted; writing all again")
    assert has_all(client)
    for ordinal, process in nodes.processes.items():
        status = Path(f"/proc/{process.pid}/status").read_text()
        peak = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) // 1024
        print(f"node {ordinal} has used {peak} MiB")
        assert peak < 512
    follower = (leader(nodes) + 1) % 3
    nodes.kill(follower)
    nodes.start(follower)
    nodes.wait_ready()
    assert has_all(connect(nodes, follower))


def test_large_values(nodes: Nodes) -> None:
    nodes.extra = {ordinal: {"MEMORY_LIMIT": "512Mi"} for ordinal in range(3)}
    nodes.start_all()
    at_leader, at_follower = (connect(nodes, (leader(nodes) + n) % 3) for n in (0, 1))
    commands(at_leader, at_follower)
    commands(at_follower, at_leader)
    beyond_the_limit(at_follower)
    transactions(at_follower)
    beside_large_values(at_follower, at_leader)
    out_and_back(nodes, at_follower)
    full_nodes(nodes)
