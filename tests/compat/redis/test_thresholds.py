"""The random comparison with Redis, on nodes whose thresholds are shrunk. No reply may change.

$LARDER_BIN must have debug assertions. $REDIS_THRESHOLD_SEEDS lists the seeds of the thresholds.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import compare
from harness.nodes import Nodes
from harness.resp import Connection
from harness.timeouts import eventually, run_test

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


def main() -> None:
    for seed in SEEDS:
        print(f"threshold seed {seed}", flush=True)
        os.environ["LARDER_THRESHOLD_SEED"] = str(seed)
        with tempfile.TemporaryDirectory(prefix="larder-thresholds-") as home:
            with Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes:
                nodes.peers = ",".join(nodes.peers.split(",")[:NODES])
                nodes.extra = dict.fromkeys(range(NODES), SETTINGS)
                try:
                    for ordinal in range(NODES):
                        nodes.start(ordinal)
                    nodes.wait_ready()
                    beside_redis(nodes, seed)
                    for log in nodes.home.glob("node-*.log"):
                        _, panic, text = log.read_text(errors="replace").partition("panicked")
                        assert not panic, f"{log.name}: {panic}{text[:500]}"
                except BaseException:
                    print(f"failed; the nodes said:\n{nodes.logs()}", file=sys.stderr)
                    raise


run_test(main)
