"""A cluster of full nodes in control groups, and what its operator does to it."""

import os
import re
import subprocess
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from harness.cgroups import Group
from harness.installation import Installation, Node
from harness.resp import Client
from harness.timeouts import eventually

MIB = 1 << 20
#: With these values, a full node has the least free memory.
FILLER_BYTES = 2100
FILLERS_AT_ONCE = 400
PATIENCE = 300


class FullCluster(Installation):
    """Its nodes evict any key."""

    def __init__(self, binary: str, home: Path, groups: list[Group], limit_mib: int) -> None:
        super().__init__(binary, home, [len(groups)])
        self.groups, self.limit_mib, self.memory_limit = groups, limit_mib, f"{limit_mib}Mi"
        self.flags = ("--snapshot-log-bytes", f"{limit_mib // 2}Mi")
        self.group.wrappers = {at: group.wrapper() for at, group in enumerate(groups)}
        self.fillers = 0

    def create_keyspaces(self) -> None:
        self.command(self.owner, "keyspace", "set", "default", "--policy", "allkeys")

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.ordinal in self.group.processes]

    def peaks_mib(self) -> list[float]:
        """Each running node's peak since the last call."""
        peaks = []
        for node in self.running():
            assert node.process.poll() is None, f"{node.name} has ended\n{self.logs()}"
            peaks.append(node.peak_mb() * 1e6 / MIB)
            node.reset_peak()
        return peaks

    def metric(self, node: Node, name: str) -> float:
        with closing(HTTPConnection(*node.address("http"), timeout=PATIENCE)) as connection:
            connection.request("GET", "/metrics")
            page = connection.getresponse().read().decode()
        return float(re.search(rf"^{name} (\S+)", page, re.M)[1])

    def term(self) -> float:
        return max(self.metric(node, "larder_raft_term") for node in self.running())

    def write(self, commands: list[list]) -> None:
        """Sends each command until it succeeds. Earlier requests may still keep the nodes busy."""

        def rest() -> bool:
            with closing(Client(self.owner.address())) as client:
                while commands:
                    client.call(*commands[-1])
                    commands.pop()
            return True

        commands = commands[::-1]
        eventually("the cluster to take writes", rest, PATIENCE)

    def write_once(self, commands: list[list]) -> None:
        """For commands that a retry could repeat. A case also runs on an incomplete value."""
        with closing(Client(self.owner.address())) as client:
            for command in commands:
                client.pipeline([command])

    def free_bytes(self) -> int:
        with closing(Client(self.owner.address())) as client:
            info = dict(re.findall(rb"(\w+):(\d+)", client.call("INFO", "memory")))
        return int(info[b"keyspace_maxmemory"]) - int(info[b"keyspace_used_memory"])

    def fill(self) -> None:
        value, commands = os.urandom(FILLER_BYTES), []
        for _ in range(self.free_bytes() // (FILLERS_AT_ONCE * FILLER_BYTES) + 1):
            numbers = range(self.fillers, self.fillers + FILLERS_AT_ONCE)
            commands.append(["MSET", *(word for n in numbers for word in (f"filler:{n}", value))])
            self.fillers += FILLERS_AT_ONCE
        self.write(commands)

    def back_up(self, node: Node) -> str:
        """Makes a backup within a node's control group, as `kubectl exec` would."""
        line = [self.binary, "backup", "-", "--endpoints", node.endpoint()]
        line = [*self.groups[node.ordinal].wrapper(), *line]
        with suppress(subprocess.TimeoutExpired):
            output = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
            done = subprocess.run(line, env=self.env, timeout=PATIENCE, check=False, **output)
            return done.stderr
        return "the backup did not end"
