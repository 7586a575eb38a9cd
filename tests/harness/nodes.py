"""`larder serve` processes on their own loopback address. Only this module starts them."""

import os
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from harness.timeouts import eventually, is_timeout

#: The kinds of ports, by their numbers.
PORTS = ("client", "peer", "http", "redis", "redis-cluster")


def loopback_address(last_byte: int) -> str:
    """An address that depends on the process ID, so that tests can run side by side."""
    pid = os.getpid()
    return f"127.{1 + (pid >> 8) % 250}.{pid % 256}.{last_byte}"


def environment_without(*prefixes: str) -> dict[str, str]:
    """This process's environment, without the variables whose names have these prefixes."""
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}


def find_ports(address: str, count: int) -> list[int]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server((address, 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


class Nodes:
    """Shards with these numbers of nodes. The ordinals of all nodes count from 0.

    As a context manager, it kills the processes at the end. The ports follow from the ordinals,
    unless `free_ports` asks for some that let a test run several installations.
    """

    def __init__(
        self, binary: str, home: Path, sizes: Sequence[int] = (3,), free_ports: bool = False
    ):
        self.binary, self.home = binary, home
        self.address = loopback_address(252 if free_ports else 251)
        self.free_ports = find_ports(self.address, sum(sizes) * len(PORTS)) if free_ports else []
        #: The ordinals of each shard.
        self.shards = [
            list(range(sum(sizes[:at]), sum(sizes[: at + 1]))) for at in range(len(sizes))
        ]
        self.peers = self.peers_of(self.shards[0])
        self.processes: dict[int, subprocess.Popen] = {}
        self.extra: dict[int, dict] = {}  # more settings of a node
        #: The command prefix of a node.
        self.wrappers: dict[int, list[str]] = {}
        placed = [(shard, ordinal) for shard, own in enumerate(self.shards) for ordinal in own]
        listed = ",".join(f"{shard}={self.endpoint(ordinal)}" for shard, ordinal in placed)
        for shard, ordinal in placed if len(sizes) > 1 else []:
            peers = self.peers_of(self.shards[shard])
            self.extra[ordinal] = {"SHARD": shard, "SHARDS": listed, "PEERS": peers}

    def port(self, ordinal: int, kind: int) -> int:
        """The port of a kind in `PORTS`."""
        if self.free_ports:
            return self.free_ports[len(PORTS) * ordinal + kind]
        return 7400 + 10 * ordinal + kind

    def peers_of(self, ordinals: list[int]) -> str:
        return ",".join(f"{one}={self.address}:{self.port(one, 1)}" for one in ordinals)

    def endpoint(self, ordinal: int) -> str:
        return f"{self.address}:{self.port(ordinal, 0)}"

    def start(self, ordinal: int, *flags: str, env: dict[str, str] | None = None) -> None:
        env = dict(env or environment_without("LARDER_"))
        settings = {
            "NAME": ordinal,
            "PEERS": self.peers,
            "DATA_DIR": self.home / f"data-{ordinal}",
            "CLIENT_ADDR": f"{self.address}:{self.port(ordinal, 0)}",
            "PEER_ADDR": f"{self.address}:{self.port(ordinal, 1)}",
            "HTTP_ADDR": f"{self.address}:{self.port(ordinal, 2)}",
            "REDIS_ADDR": f"{self.address}:{self.port(ordinal, 3)}",
            "REDIS_CLUSTER_ADDR": f"{self.address}:{self.port(ordinal, 4)}",
        }
        settings |= self.extra.get(ordinal, {})
        # Environment variables, because the Rust tests use flags.
        if seed := os.environ.get("LARDER_THRESHOLD_SEED"):
            env["LARDER_THRESHOLD_SEED"] = seed
        env.update({f"LARDER_{name}": str(value) for name, value in settings.items()})
        with open(self.home / f"node-{ordinal}.log", "ab") as log:
            line = [*self.wrappers.get(ordinal, []), self.binary, "serve", *flags]
            self.processes[ordinal] = subprocess.Popen(line, env=env, stdout=log, stderr=log)

    def ready(self, ordinal: int) -> bool:
        url = f"http://{self.address}:{self.port(ordinal, 2)}/readyz"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                url, timeout=2
            ) as answer:
                return answer.status == 200
        except urllib.error.HTTPError as error:
            raise AssertionError(error.read().decode()) from error

    def wait_ready(self) -> None:
        for ordinal in self.processes:
            eventually(
                f"node {ordinal} to be ready, or to end",
                lambda ordinal=ordinal: self.ended(ordinal) or self.ready(ordinal),
            )
            assert not self.ended(ordinal), (
                f"node {ordinal} ended with {self.processes[ordinal].returncode}"
            )

    def ended(self, ordinal: int) -> bool:
        return self.processes[ordinal].poll() is not None

    def kill(self, ordinal: int) -> None:
        """Kills the node with SIGKILL."""
        process = self.processes.pop(ordinal)
        assert process.poll() is None, (
            f"node {ordinal} ended before the kill with {process.returncode}"
        )
        process.kill()
        process.wait()

    def logs(self) -> str:
        """The end of each node's log."""
        tail = "\n".join
        return tail(
            f"--- {p.name}\n{tail(p.read_text(errors='replace').splitlines()[-30:])}"
            for p in sorted(self.home.glob("node-*.log"))
        )

    def start_all(self) -> None:
        for shard in self.shards:
            for ordinal in shard:
                self.start(ordinal)
        self.wait_ready()

    def __enter__(self) -> "Nodes":
        return self

    def __exit__(self, _kind, error, _traceback) -> None:
        crashed = [ordinal for ordinal, process in self.processes.items() if process.poll()]
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()
        # A wait for a node that has crashed runs out, but the crash is the failure.
        assert not (crashed and is_timeout(error)), f"the nodes {crashed} have crashed"
