"""A real Redis Cluster on a loopback address."""

import subprocess
from pathlib import Path

import redis

from harness.timeouts import eventually

SLOTS = 16384
FIRST_PORT = 6391
TLS_OFFSET = 100  # of a node's port with TLS


class RealCluster:
    """Primaries with equal shares of the slots, then `spare` nodes without any.

    `tls` has the files of a certificate and its key. As a context manager, it kills the nodes.
    """

    def __init__(
        self,
        address: str,
        home: Path,
        primaries: int,
        spare: int = 0,
        password: str | None = None,
        tls: tuple[Path, Path] | None = None,
    ):
        self.address, self.primaries, self.tls = address, primaries, tls
        self.ports = list(range(FIRST_PORT, FIRST_PORT + primaries + spare))
        self.nodes = [redis.Redis(address, port, password=password) for port in self.ports]
        self.processes = []
        for port in self.ports:
            (folder := home / f"redis-{port}").mkdir()
            settings = {"bind": address, "bind-source-addr": address, "port": port, "dir": folder}
            settings |= {"save": "", "repl-diskless-sync-delay": 0, "cluster-port": port + 10000}
            settings |= {"cluster-enabled": "yes", "cluster-announce-ip": address}
            if password:
                settings |= {"requirepass": password, "masterauth": password}
            if tls:
                settings |= {"tls-port": port + TLS_OFFSET, "tls-auth-clients": "no"}
                settings |= {"tls-cert-file": tls[0], "tls-ca-cert-file": tls[0]}
                settings |= {"tls-key-file": tls[1], "tls-cluster": "yes", "tls-replication": "yes"}
            flags = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
            command = ["redis-server", *flags]
            self.processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))

    def form(self) -> None:
        """Returns once all nodes know each other, and serve."""
        for at, node in enumerate(self.nodes):
            eventually("a node of Redis Cluster", node.ping)
            node.execute_command("CLUSTER SET-CONFIG-EPOCH", at + 1)
            if at < self.primaries:
                first, end = (SLOTS * number // self.primaries for number in (at, at + 1))
                node.execute_command("CLUSTER ADDSLOTSRANGE", first, end - 1)
            for port in self.ports[:at]:
                announced = port + (TLS_OFFSET if self.tls else 0)
                node.execute_command("CLUSTER MEET", self.address, announced, port + 10000)
        eventually("Redis Cluster", self.is_formed)

    def is_formed(self) -> bool:
        def knows_all(node: redis.Redis) -> bool:
            flags = [one["flags"] for one in node.cluster("NODES").values()]
            has_met = len(flags) == len(self.nodes) and "handshake" not in "".join(flags)
            return has_met and node.cluster("INFO")["cluster_state"] == "ok"

        return all(map(knows_all, self.nodes))

    def id(self, at: int) -> str:
        return self.nodes[at].execute_command("CLUSTER MYID").decode()

    def __enter__(self) -> "RealCluster":
        return self

    def __exit__(self, *_error) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
