"""Tiny writes that copy, return or evict much, on three nodes."""

import random
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest
from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import converges, eventually
from test_large_values import LIMIT, MIB, VALUE, connect, larder, refusal

pytestmark = [pytest.mark.lane("redis", "others"), pytest.mark.idle, pytest.mark.optimized]

SET_BITS = """
local before = 0
for _, bit in ipairs(ARGV) do before = before + redis.call('setbit', KEYS[1], bit, 1) end
return before
"""
FILL = "for i = ARGV[1], ARGV[1] + 9999 do redis.call('set', i, 1) end"
SUM = """
local sum = 0
for i = 1, 11000 do sum = sum + redis.call('get', i) end
return redis.call('incrby', 'sum', sum)
"""


def bloom_filter(nodes: Nodes) -> None:
    client, bits = connect(nodes, 0), random.Random(1).sample(range(8 * LIMIT), 7000)
    assert [client.eval(SET_BITS, 1, "filter", *bits) for _ in range(2)] == [0, len(bits)]
    assert connect(nodes, 1).bitcount("filter") == len(bits)
    assert f"{8 * LIMIT} bits" in refusal(lambda: client.setbit("filter", 8 * LIMIT, 1))


def beyond_the_allowance(nodes: Nodes) -> None:
    client = connect(nodes, (leader(nodes) + 1) % 3)
    many = client.pipeline().incr("count")
    for key in range(5):
        many.setrange(key, len(VALUE) - 1, "x")
    assert refusal(many.execute).endswith("split it")
    assert client.get("count") is None and not client.exists(0)
    # A change of a stored value copies only its page.
    for key in range(5):
        client.set(key, VALUE)
        many.setrange(key, 0, VALUE[:7])
    assert many.execute() == [len(VALUE)] * 5
    for key in range(5):
        many.expire(key, 900).copy(key, "copy").rename("copy", f"new:{key}")
    assert all(many.execute()) and client.get("new:4") == VALUE and client.ttl("new:4") > 0


def full_entries(nodes: Nodes) -> None:
    """On nodes of 256Mi, apply postpones some of these transactions. Each runs once."""
    connect(nodes, 0).set("large", VALUE[:MIB])

    def count(number: int) -> list[int]:
        many = connect(nodes, number % 3).pipeline()
        return [many.incr("count").strlen("large").execute()[0] for _ in range(5)]

    with ThreadPoolExecutor(60) as pool:
        counts = sorted(one for some in pool.map(count, range(60)) for one in some)
    assert counts == list(range(1, 301))


def value_beyond_the_limit(nodes: Nodes) -> None:
    """On nodes of 256Mi. The transaction is refused, whichever command has the value."""
    client = connect(nodes, 0)
    client.set("job", 1)
    for command in ("RPUSH", "queue"), ("XADD", "queue", "*", "job"), ("MSETNX", "queue"):
        many = client.pipeline().delete("job").execute_command(*command, VALUE[: 4 * MIB + 9000])
        assert "the limit is" in refusal(many.execute) and client.exists("job"), command


def beside_another_keyspace(nodes: Nodes) -> None:
    """New TTLs of a large value displace the history, which a large read set needs."""
    client, other = connect(nodes, 0), connect(nodes, 1).client()
    for first in (0, 10_000):
        client.eval(FILL, 0, first)
    other.execute_command("SELECT", 1)
    other.set("large", VALUE)
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(client.eval, SUM, 0)
        while not done.done():
            other.expire("large", random.randrange(1000, 9000))
    assert done.result() == 11_000


def evictions_in_slices(nodes: Nodes) -> None:
    client = connect(nodes, leader(nodes))
    larder(nodes, "keyspace", "set", "default", "--policy", "allkeys")
    larder(nodes, "limits", "set", "--max-memory", "9MiB")
    for first in range(0, 100_000, 10_000):
        client.eval(FILL, 0, first)
    sizes = [client.dbsize()]
    assert not client.set("large", VALUE, xx=True) and client.dbsize() == sizes[0]
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(connect(nodes, 0).set, "large", VALUE)
        while not done.done():
            sizes.append(client.dbsize())
    steps = [before - after for before, after in pairwise([*sizes, client.dbsize()])]
    assert done.result() and max(steps) < sum(steps) - 10_000, "no read ran between the evictions"
    larder(nodes, "limits", "set", "--max-memory", "0")


def restart_with(nodes: Nodes, mib: int) -> None:
    for ordinal in list(nodes.processes):
        nodes.kill(ordinal)
    settings = {"MEMORY_LIMIT": f"{mib}Mi", "SNAPSHOT_LOG_BYTES": "32Mi"}
    nodes.extra = dict.fromkeys(range(3), settings)
    nodes.start_all()
    limit = {"proto-max-bulk-len": str(mib * MIB // 64)}
    converges("the value limit", lambda: connect(nodes, 0).config_get(*limit) == limit)


def peak_mib(pid: int) -> int:
    """0 once the process has ended."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) // 1024 if found else 0


def refused_start(nodes: Nodes, mib: int) -> None:
    """Stops all nodes. Node 0 stops gracefully, so that its start replays the whole log."""
    stopped = nodes.processes.pop(0)
    stopped.terminate()
    stopped.wait()
    for ordinal in list(nodes.processes):
        nodes.kill(ordinal)
    nodes.extra[0] = {"MEMORY_LIMIT": f"{mib}Mi"}
    nodes.start(0)
    peaks = []

    def has_ended() -> bool:
        peaks.append(peak_mib(nodes.processes[0].pid))
        return peaks[-1] >= mib or nodes.ended(0)

    eventually("the refusal of the start", has_ended)
    assert max(peaks) < mib, f"the node has used {max(peaks)} MiB"
    del nodes.processes[0]
    log = (nodes.home / "node-0.log").read_text()
    assert re.search(rf"higher limit do not fit into the memory limit of {mib}Mi.*about \d+Mi", log)


def lowered_limit(nodes: Nodes) -> None:
    """Stored values may be far above the limit of new ones."""
    restart_with(nodes, 4096)
    sizes = {"a": 44 * MIB, "b": 60 * MIB}
    for key, size in sizes.items():
        connect(nodes, leader(nodes)).set(key, (VALUE * 8)[:size])
    assert connect(nodes, 0).strlen("b") == sizes["b"]
    refused_start(nodes, 176)
    restart_with(nodes, 256)
    client = connect(nodes, leader(nodes))
    assert client.pipeline().expire("a", 900).expire("b", 900).execute() == [True, True]
    assert client.setrange("b", 0, "x") == sizes["b"]
    wiped = (leader(nodes) + 1) % 3
    nodes.kill(wiped)
    shutil.rmtree(nodes.home / f"data-{wiped}")
    nodes.start(wiped)
    nodes.wait_ready()
    for ordinal, process in nodes.processes.items():
        assert {key: len(connect(nodes, ordinal).get(key)) for key in sizes} == sizes
        peak = peak_mib(process.pid)
        print(f"node {ordinal} has used {peak} MiB")
        assert 0 < peak < 256


STEPS = [
    bloom_filter,
    beyond_the_allowance,
    beside_another_keyspace,
    evictions_in_slices,
    lowered_limit,
    full_entries,
    value_beyond_the_limit,
]


def test_costly_writes(nodes: Nodes) -> None:
    restart_with(nodes, 512)
    for step in STEPS:
        step(nodes)
        connect(nodes, 0).flushall()
