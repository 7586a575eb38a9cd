"""Larder or Redis at the addresses that the suites expect. Use it only in a network namespace."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import leader
from harness.timeouts import eventually

HOST = "127.0.0.1"
PORT = 6379
CLUSTER_PORT = 7001  # the first of three


@contextmanager
def larder(home: Path) -> Iterator[None]:
    """Three nodes with the chart's memory. The port is a follower's, as for most clients."""
    with Nodes(os.environ["LARDER_BIN"], home) as nodes:
        nodes.peers, nodes.address = nodes.peers.replace(nodes.address, HOST), HOST
        for ordinal in range(3):
            cluster = f"{HOST}:{CLUSTER_PORT + ordinal}"
            nodes.extra[ordinal] = {"MEMORY_LIMIT": "512Mi", "REDIS_CLUSTER_ADDR": cluster}
        nodes.extra[0]["REDIS_ADDR"] = f"{HOST}:{PORT}"

        def another_node_leads() -> bool:
            command = [nodes.binary, "--endpoints", nodes.endpoint(1), "transfer-leader", "1"]
            subprocess.run(command, capture_output=True, timeout=30, check=False)
            return leader(nodes) == 1

        try:
            nodes.start_all()
            eventually("node 1 to lead", another_node_leads)
            yield
            assert not any(map(nodes.ended, nodes.processes)), "a node has crashed"
        except Exception:
            print(f"the nodes said:\n{nodes.logs()}", file=sys.stderr)
            raise


@contextmanager
def redis(home: Path) -> Iterator[None]:
    """One server, and a cluster of three primaries."""
    binary, servers = Path(os.environ["NEWER_REDIS"]), []
    primaries = range(CLUSTER_PORT, CLUSTER_PORT + 3)

    def await_reply(port: int, reply: bytes, *command: str) -> None:
        eventually(f"Redis on port {port}", lambda: reply in Connection(HOST, port).ask(*command))

    try:
        for port in (PORT, *primaries):
            command = [binary, "--bind", HOST, "--port", str(port), "--save", "", "--dir", home]
            if port in primaries:
                command += ["--cluster-enabled", "yes", "--cluster-config-file", f"{port}.conf"]
            servers.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))
            await_reply(port, b"PONG", "PING")
        command = [binary.with_name("redis-cli"), "--cluster-yes", "--cluster", "create"]
        command += [f"{HOST}:{port}" for port in primaries]
        subprocess.run(command, stdout=subprocess.DEVNULL, timeout=60, check=True)
        for port in primaries:
            await_reply(port, b"cluster_state:ok", "CLUSTER", "INFO")
        yield
    finally:
        for server in servers:
            server.kill()
            server.wait()


SERVERS = {"Larder": larder, "Redis": redis}
