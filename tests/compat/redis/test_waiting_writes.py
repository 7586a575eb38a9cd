"""Many of the largest writes at once, on three full nodes: each waits for its turn."""

import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis
import pytest
from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import converges
from test_large_values import LIMIT, VALUE, connect, larder

pytestmark = [pytest.mark.lane("redis", "others"), pytest.mark.idle, pytest.mark.optimized]

MEMORY_MIB = 512
CLIENTS = 6
HALF = VALUE[: LIMIT - 999]
SET_BOTH = "redis.call('set', KEYS[1], ARGV[1]) return redis.call('set', KEYS[2], ARGV[2])"

Write = Callable[[redis.Redis, str, str], object]
WRITES: dict[str, Write] = {
    "MULTI": lambda client, x, y: client.pipeline().set(x, HALF).set(y, HALF).execute(),
    "EVAL": lambda client, x, y: client.eval(SET_BOTH, 2, x, y, HALF, HALF),
}


def fill(nodes: Nodes) -> None:
    larder(nodes, "keyspace", "set", "default", "--policy", "allkeys")
    client = connect(nodes, leader(nodes))
    for first in range(0, 10 * MEMORY_MIB, 64):
        many = client.pipeline(transaction=False)
        for key in range(first, first + 64):
            many.set(str(key), VALUE[:100_000])
        many.execute()
        if client.dbsize() < first:
            return
    raise AssertionError("the nodes evict nothing")


def failures(nodes: Nodes, ordinal: int, write: Write) -> Counter[str]:
    def attempt(number: int) -> str | None:
        try:
            write(connect(nodes, ordinal), f"x{number}", f"y{number}")
        except redis.RedisError as error:
            return str(error)[-300:]
        return None

    with ThreadPoolExecutor(CLIENTS) as pool:
        return Counter(filter(None, pool.map(attempt, range(CLIENTS))))


def name_the_most_keys(client: redis.Redis) -> None:
    """Their operations alone would exceed the memory limit."""
    for command in ("MGET", "DEL"):
        try:
            client.execute_command(command, *range(10**6, 10**6 + 419_000))
        except redis.ResponseError as error:
            assert "less free memory" in str(error), error


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) // 1024


def test_waiting_writes(nodes: Nodes) -> None:
    nodes.extra = {ordinal: {"MEMORY_LIMIT": f"{MEMORY_MIB}Mi"} for ordinal in range(3)}
    nodes.start_all()
    limit = {"proto-max-bulk-len": str(LIMIT)}
    converges("the value limit", lambda: connect(nodes, 0).config_get(*limit) == limit)
    fill(nodes)
    follower = (leader(nodes) + 1) % 3
    failed = {name: failures(nodes, follower, write) for name, write in WRITES.items()}
    name_the_most_keys(connect(nodes, follower))
    peaks = [peak_mib(process.pid) for process in nodes.processes.values()]
    print(f"the nodes have used {peaks} MiB")
    assert not any(failed.values()), failed
    assert max(peaks) < MEMORY_MIB
