"""Transactions and scripts while keys expire, a library changes, or nodes are unreachable."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from redis import Redis

import pytest
from harness.fixtures import new_nodes
from harness.nodes import Nodes
from harness.resp import Connection
from harness.shards import Shards
from harness.timeouts import eventually

pytestmark = pytest.mark.lane("redis", "others")

OK, QUEUED = b"+OK\r\n", b"+QUEUED\r\n"
NO_TTL = -1
LIMITER = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end
return count
"""
# The loop takes longer than the key lives.
SLOW_INCREMENT = """
local now = redis.call('TIME')
redis.call('SET', KEYS[1], 41, 'PXAT', ARGV[1] or now[1] * 1000 + math.floor(now[2] / 1000) + 10)
for _ = 1, 3e6 do end
return {redis.call('INCR', KEYS[1]), redis.call('PTTL', KEYS[1])}
"""
CREDIT = "redis.call('INCRBY', keys[1], 10)"
TRANSFER = ("DECRBY", "from", 10), ("FCALL", "credit", 1, "to")


def connect(nodes: Nodes, ordinal: int, database: int = 0) -> Connection:
    node = Connection(nodes.address, nodes.port(ordinal, 3))
    assert node.ask("SELECT", database) == OK
    return node


def client_of(nodes: Nodes, ordinal: int, database: int = 0) -> Redis:
    address = f"redis://{nodes.address}:{nodes.port(ordinal, 3)}/{database}"
    return Redis.from_url(address, socket_timeout=30)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def load_function(client: Redis, name: str, result: str) -> None:
    code = f"redis.register_function('{name}', function(keys) return {result} end)"
    client.function_load(f"#!lua name={name}\n{code}", replace=True)


def queue(node: Connection, *commands: tuple) -> None:
    """Sends a transaction without its EXEC."""
    node.send(("MULTI",), *commands)
    assert node.reply() == OK
    for command in commands:
        assert (reply := node.reply()) == QUEUED, (command, reply)


def select_of_the_same_database(nodes: Nodes) -> None:
    """StackExchange.Redis sends SELECT after each script, also in a transaction."""
    for ordinal in range(3):
        for database in 0, 1:
            node, client = connect(nodes, ordinal, database), client_of(nodes, ordinal, database)
            for first in ("INCR", "n"), ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n"):
                queue(node, first, ("SELECT", database), ("INCR", "n"))
                assert (reply := node.ask("EXEC")) == b"*3\r\n:1\r\n+OK\r\n:2\r\n", reply
                assert client.getdel("n") == b"2"


def library_replaced_during_a_wait(nodes: Nodes) -> None:
    call, new = ("FCALL", "version", 0), b":2\r\n"
    forms = [([call], new), ([("MULTI",), call, ("EXEC",)], b"*1\r\n" + new)]
    for ordinal in range(3):
        node, other = connect(nodes, ordinal), client_of(nodes, (ordinal + 1) % 3)
        own = client_of(nodes, ordinal)
        for commands, expected in forms:
            load_function(other, "version", "1")
            node.send(call, ("BLPOP", "wake", 0))
            assert node.reply() == b":1\r\n"
            eventually("a blocked client", lambda own=own: own.info("clients")["blocked_clients"])
            load_function(other, "version", "2")
            node.send(*commands)
            other.rpush("wake", "up")
            assert node.reply().endswith(b"up\r\n")
            replies = [node.reply() for _ in commands]
            assert replies[-1] == expected, f"the old function has run: {replies}"


def limiter_keeps_its_ttls(nodes: Nodes) -> None:
    """Many windows end between the run of a script and the apply of its writes."""

    def count_requests(number: int) -> None:
        client = client_of(nodes, number % 3)
        for _ in range(200):
            end = (now_ms() // 3 + 1) * 3
            client.eval(LIMITER, 1, f"window:{end}", end)

    with ThreadPoolExecutor(9) as threads:
        list(threads.map(count_requests, range(9)))
    client = client_of(nodes, 0)
    lasting = [key for key in client.keys("window:*") if client.pttl(key) == NO_TTL]
    assert not lasting, f"{len(lasting)} keys have no TTL, such as {lasting[0]}"


def increment_slowly(nodes: Nodes, arguments: Callable[[], list[int]]) -> None:
    for ordinal in [0, 1, 2] * 2:
        client = client_of(nodes, ordinal)
        client.delete("slow")
        value, ttl = client.eval(SLOW_INCREMENT, 1, "slow", *arguments())
        stored, stored_ttl = client.pipeline().get("slow").pttl("slow").execute()
        seen = f"replied {value} with the TTL {ttl}, stored {stored} with the TTL {stored_ttl}"
        if value == 1 and arguments():
            # The script began after the expiry time. In Redis too, INCR then creates the key.
            assert (ttl, stored, stored_ttl) == (NO_TTL, b"1", NO_TTL), seen
        else:
            assert value == 42 and stored in (b"42", None) and stored_ttl != NO_TTL, seen


def script_outlasts_a_given_expiry(nodes: Nodes) -> None:
    increment_slowly(nodes, lambda: [now_ms() + 10])


def script_outlasts_its_own_expiry(nodes: Nodes) -> None:
    """The key expires during each attempt, so no retry can avoid that."""
    increment_slowly(nodes, list)


def deletion_of_expiring_keys(nodes: Nodes) -> None:
    """A key expires in each millisecond, for longer than the deadline of a request."""
    node, client = connect(nodes, 0), client_of(nodes, 0)
    keys = [f"expiring:{number}" for number in range(12_000)]
    node.send(*(("SET", key, "v", "PX", 1 + number) for number, key in enumerate(keys)))
    assert all(node.reply() == OK for _ in keys)
    queue(node, *(("DEL", key) for key in keys))
    assert (reply := node.ask("EXEC")).startswith(b"*12000\r\n"), reply
    assert set(reply.split()[1:]) <= {b":0", b":1"}, reply[:200]
    assert not client.keys("expiring:*")


def limits_abort_the_whole_transaction(nodes: Nodes) -> None:
    """Also those that are checked before a command runs, and those of a script."""
    node, client = connect(nodes, 0), client_of(nodes, 0)
    push = "local v, t = ('x'):rep(1e6), {} for i = 1, 40 do t[i] = v end "
    push += "redis.pcall('RPUSH', 'to', unpack(t)) return 1"
    for script in push, "while true do end", "local t = {} for i = 1, 1e7 do t[i] = {} end":
        queue(node, TRANSFER[0], ("EVAL", script, 0))
        assert_aborted(node.ask("EXEC"), client)


def blocked_client_with_very_many_keys(nodes: Nodes) -> None:
    """Such commands take turns, and one that blocks must not keep its turn."""
    keys, blocked, client = range(140_000), connect(nodes, 0, 2), client_of(nodes, 0, 2)
    blocked.send(("BLPOP", *keys, 0))
    eventually("a blocked client", lambda: client.info("clients")["blocked_clients"])
    assert client.exists(*keys) == 0
    client.rpush("7", "job")
    assert blocked.reply().endswith(b"job\r\n")


def assert_aborted(reply: bytes, client: Redis) -> None:
    accounts = eventually("a read of the accounts", lambda: client.mget("from", "to"))
    assert reply.startswith(b"-") and accounts == [None, None], (reply, accounts)
    assert b"Function not found" not in reply, reply


def function_without_a_quorum(nodes: Nodes) -> None:
    """The quorum returns when the read of the libraries has failed, in time for a write."""
    load_function(client_of(nodes, 1), "credit", CREDIT)
    node, probe = connect(nodes, 0), connect(nodes, 0)
    queue(node, *TRANSFER)
    others = [nodes.processes[1], nodes.processes[2]]
    try:
        for process in others:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
        node.send(("EXEC",))
        assert (refusal := probe.ask("GET", "from")).startswith(b"-"), refusal
    finally:
        for process in others:
            process.send_signal(signal.SIGCONT)
    # On a busy host, EXEC may begin so late that the quorum returns before its deadline.
    if (reply := node.reply()) != b"*2\r\n:-10\r\n:10\r\n":
        assert_aborted(reply, client_of(nodes, 0))
    nodes.wait_ready()


def function_without_shard_0(nodes: Shards) -> None:
    """Shard 0 has the libraries, and shard 1 has the keys."""
    nodes.larder("keyspace", "create", "20", "--shard", "1")
    client = client_of(nodes, 3, 20)
    load_function(client, "credit", CREDIT)
    node = connect(nodes, 3, 20)
    queue(node, *TRANSFER)
    for ordinal in nodes.shards[0]:
        nodes.kill(ordinal)
    assert_aborted(node.ask("EXEC"), client)


ON_ONE_SHARD = [
    select_of_the_same_database,
    library_replaced_during_a_wait,
    limiter_keeps_its_ttls,
    script_outlasts_a_given_expiry,
    script_outlasts_its_own_expiry,
    deletion_of_expiring_keys,
    limits_abort_the_whole_transaction,
    blocked_client_with_very_many_keys,
    function_without_a_quorum,
]


class TestOneShard:
    @pytest.fixture(scope="class")
    @staticmethod
    def nodes(binary: str) -> Iterator[Nodes]:
        with new_nodes(binary) as nodes:
            nodes.start_all()
            yield nodes

    @pytest.mark.parametrize("check", ON_ONE_SHARD)
    def test_transaction(self, check: Callable[[Nodes], None], nodes: Nodes) -> None:
        check(nodes)


def test_function_without_shard_0(binary: str) -> None:
    with new_nodes(binary, Shards, sizes=[3, 1]) as nodes:
        nodes.start_all()
        function_without_shard_0(nodes)


def test_a_script_gets_its_cpu_time_on_a_busy_host(binary: str) -> None:
    with new_nodes(binary, sizes=[1]) as nodes:
        nodes.start_all()
        node, process = connect(nodes, 0), nodes.processes[0]

        def cpu_seconds() -> float:
            with open(f"/proc/{process.pid}/stat") as stat:
                ticks = stat.read().rpartition(")")[2].split()[11:13]
            return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

        before = cpu_seconds()
        node.send(["EVAL", "while true do end", 0])
        eventually("the script", lambda: cpu_seconds() > before + 0.2)
        # The node gets no CPU until the usual deadline of the request has passed.
        process.send_signal(signal.SIGSTOP)
        time.sleep(3)
        process.send_signal(signal.SIGCONT)
        assert node.reply() == b"-ERR the script ran longer than 2s\r\n"
        assert cpu_seconds() - before > 1.9
