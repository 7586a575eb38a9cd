"""Larder for Redis clients: beside Redis itself, under abuse, and while the leader is killed."""

import os
import subprocess
from pathlib import Path

import redis

import caching
import changes
import channels
import cluster
import compare
import databases
import dumps
import expiring_fields
import failover
import hostile
import loading
import lossy
import shared_memory
import pytest
from harness import tools
from harness.nodes import Nodes
from harness.resp import Connection
from harness.timeouts import eventually

pytestmark = [pytest.mark.lane("redis", "computing"), pytest.mark.optimized]

SEQUENCES = int(os.environ.get("REDIS_SEQUENCES", "250"))
FIRST_SEED = int(os.environ.get("REDIS_SEED", "0"))


def beside_redis(nodes: Nodes, home: Path) -> None:
    """Runs Redis on the cluster's address, and compares the replies."""
    address = (nodes.address, 6379)
    server = subprocess.Popen(
        ["redis-server", "--bind", address[0], "--port", str(address[1]), "--save", "", "--dir", home],
        stdout=subprocess.DEVNULL,
    )
    try:
        eventually("Redis", lambda: Connection(*address).ask("PING") == b"+PONG\r\n")
        compare.run((nodes.address, nodes.port(0, 3)), address, SEQUENCES, FIRST_SEED)
        dumps.run((nodes.address, nodes.port(0, 3)), address)
        channels.beside_redis((nodes.address, nodes.port(0, 3)), address, 4 * SEQUENCES, FIRST_SEED)
    finally:
        server.kill()
        server.wait()


def hashes(nodes: Nodes) -> None:
    """gRPC clients read a hash, and it survives an export and an import."""

    def larder(*arguments: str, stdin: str = "") -> str:
        command = [nodes.binary, "--endpoints", nodes.endpoint(0), *arguments]
        return subprocess.run(
            command, input=stdin, stdout=subprocess.PIPE, text=True, check=True, timeout=60
        ).stdout

    client = redis.Redis(host=nodes.address, port=nodes.port(0, 3))
    fields = {b"name": b"ada", b"visits": b"7", b"picture": b"\xff\x00"}
    assert client.hset("session", mapping=fields) == 3 and client.expire("session", 100)
    assert larder("get", "session") == "name: ada\nvisits: 7\npicture: \\xff\\x00\n"
    exported = larder("dump", "--prefix", "session")
    client.delete("session")
    larder("load", "-", stdin=exported)
    assert client.hgetall("session") == fields and 0 < client.ttl("session") <= 100
    assert client.hincrby("session", "visits", 1) == 8 and client.type("session") == b"hash"


def test_redis_suite(started_nodes: Nodes) -> None:
    nodes = started_nodes
    beside_redis(nodes, nodes.home)
    if newer := tools.optional(tools.newer_redis):
        expiring_fields.run(nodes, nodes.home, newer, SEQUENCES // 4, FIRST_SEED)
    hostile.run(nodes.address, nodes.port(0, 3), nodes.processes[0].pid)
    channels.run(nodes)
    hashes(nodes)
    databases.run(nodes)
    caching.run(nodes)
    lossy.run(nodes)
    changes.run(nodes)
    cluster.run(nodes)
    failover.run(nodes)
    cluster.run(nodes)


def test_loading_and_shared_memory(nodes: Nodes) -> None:
    loading.run(nodes)
    shared_memory.run(nodes)
