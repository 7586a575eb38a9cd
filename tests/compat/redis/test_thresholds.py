"""The random comparison with Redis, on nodes whose thresholds are shrunk. No reply may change.

$UNOPTIMIZED_BIN names a binary with debug assertions. Without it, the binary is built.
$REDIS_THRESHOLD_SEEDS lists the seeds of the thresholds.
"""

import os
import subprocess

import compare
import pytest
from harness import tools
from harness.fixtures import new_nodes
from harness.nodes import Nodes
from harness.resp import Connection
from harness.timeouts import eventually

pytestmark = pytest.mark.lane("redis", "computing")

SEEDS = [int(seed) for seed in os.environ.get("REDIS_THRESHOLD_SEEDS", "0 1").split()]
SEQUENCES = int(os.environ.get("REDIS_THRESHOLD_SEQUENCES", "8"))
NODES = int(os.environ.get("REDIS_THRESHOLD_NODES", "1"))
FIRST_SEED = int(os.environ.get("REDIS_SEED", "0"))
# Unoptimized nodes on a busy machine must keep their leader.
SETTINGS = {"ELECTION_TIMEOUT_MIN_MS": 1500, "ELECTION_TIMEOUT_MAX_MS": 2000}


def beside_redis(nodes: Nodes, seed: int) -> None:
    """Sends other sequences to each node, and for each seed."""
    address = (nodes.address, 6379)
    options = ["--bind", address[0], "--port", str(address[1]), "--save", ""]
    server = subprocess.Popen(["redis-server", *options], cwd=nodes.home, stdout=subprocess.DEVNULL)
    try:
        eventually("Redis", lambda: Connection(*address).ask("PING") == b"+PONG\r\n")
        for ordinal in range(NODES):
            first = FIRST_SEED + (NODES * seed + ordinal) * SEQUENCES
            compare.run((nodes.address, nodes.port(ordinal, 3)), address, SEQUENCES, first)
    finally:
        server.kill()
        server.wait()


def test_thresholds() -> None:
    binary = os.environ.get("UNOPTIMIZED_BIN") or tools.output("tests/tools/node-binary")
    for seed in SEEDS:
        print(f"threshold seed {seed}", flush=True)
        os.environ["LARDER_THRESHOLD_SEED"] = str(seed)
        with new_nodes(binary) as nodes:
            nodes.peers = ",".join(nodes.peers.split(",")[:NODES])
            nodes.extra = dict.fromkeys(range(NODES), SETTINGS)
            for ordinal in range(NODES):
                nodes.start(ordinal)
            nodes.wait_ready()
            beside_redis(nodes, seed)
            for log in nodes.home.glob("node-*.log"):
                _, panic, text = log.read_text(errors="replace").partition("panicked")
                assert not panic, f"{log.name}: {panic}{text[:500]}"
