"""Runs the commands in a directory's README.md against three nodes, and kills one meanwhile.

The program reaches each node through a relay. Once the program has sent `limit` bytes, the leader
is killed, and the relay that carries those bytes closes for good. So the program always loses both
the leader and the node at which it is at work. The programs send 150,000 bytes or more, nearly all
of them in pipelines or batches.
"""

import os
import signal
import subprocess
import threading
from functools import partial
from pathlib import Path

from harness.nodes import Nodes
from harness.relay import Relay
from harness.service import leader

LIMIT = 600.0  # seconds for installing packages, generating code, and the program
RESULT = "sold 5000 tickets; the watch saw each of them once"


class Fuse:
    """Counts the bytes to all nodes, and at the limit ends the leader and the relay in use."""

    def __init__(self, nodes: Nodes, limit: int):
        self.nodes, self.left, self.lock = nodes, limit, threading.Lock()
        self.victim: int | None = None
        self.relays: list[Relay] = []

    def count(self, ordinal: int, data: bytes) -> None:
        with self.lock:
            self.left -= len(data)
            if self.left <= 0 and self.victim is None:
                self.victim = leader(self.nodes)
                self.nodes.kill(self.victim)
                self.relays[ordinal].close()
                self.relays[ordinal].disconnect()


def run(directory: Path, limit: int, nodes: Nodes, output: Path) -> None:
    commands = (directory / "README.md").read_text().split("```sh\n")[1].split("```")[0]
    fuse, endpoints = Fuse(nodes, limit), []
    for ordinal in range(3):
        relay = Relay(nodes.address, [nodes.port(ordinal, 0)], partial(fuse.count, ordinal))
        fuse.relays.append(relay)
        endpoints.append(relay.endpoint)
        # The Rust client also connects to the addresses that the nodes advertise.
        nodes.extra[ordinal] = {"ADVERTISE_CLIENT": relay.endpoint}
    nodes.start_all()
    with open(output, "wb") as file:
        program = subprocess.Popen(
            ["bash", "-ec", commands],
            cwd=directory,
            env=os.environ | {"LARDER_ENDPOINTS": ",".join(endpoints)},
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        code = program.wait(LIMIT)
    finally:
        if program.poll() is None:
            os.killpg(program.pid, signal.SIGKILL)
            program.wait()
    assert code == 0, f"the program ended with {code}"
    assert RESULT in output.read_text(), f"the program did not print `{RESULT}`"
    assert fuse.victim is not None, "the program did not need another node"
    nodes.start(fuse.victim)
    nodes.wait_ready()
