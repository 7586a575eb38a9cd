"""Nodes with a memory limit, two CPUs and the keyspaces of generated cases, and what they use."""

import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Self

from harness.nodes import PORTS, Nodes, environment_without
from harness.resp import Client
from harness.timeouts import eventually

MEMORY_LIMIT = "512Mi"
#: The Redis database of the probes on shard 0. Each further shard has the next one.
PROBE_DATABASE = 13
#: A node's threads follow its CPUs. With a fixed number, two clients can occupy all of them.
CPUS = 2
#: Spreads the keyspace of the cases, whatever they have sent. The proxy then splits MULTI, too.
SPREAD = ("keyspace", "spread", "default", "--force", "--split-multi")


def fast_directory() -> str | None:
    """A tmpfs with enough space, if there is one: each write of a client waits for fsync."""
    has_space = os.path.isdir("/dev/shm") and shutil.disk_usage("/dev/shm").free > 4 << 30
    return "/dev/shm" if has_space else None


class Node:
    """One of the `Nodes`."""

    def __init__(self, group: Nodes, shard: int, ordinal: int):
        self.group, self.host, self.shard, self.ordinal = group, group.address, shard, ordinal
        self.ports = {name: group.port(ordinal, kind) for kind, name in enumerate(PORTS)}
        self.name = f"node-{ordinal}"
        self.data = group.home / f"data-{ordinal}"

    @property
    def process(self) -> subprocess.Popen:
        return self.group.processes[self.ordinal]

    @property
    def pid(self) -> int:
        return self.process.pid

    def address(self, port: str = "redis") -> tuple[str, int]:
        return self.host, self.ports[port]

    def endpoint(self, port: str = "client") -> str:
        return f"{self.host}:{self.ports[port]}"

    def cpu_ms(self) -> float:
        """The CPU time of all threads. The clock is that of clock_getcpuclockid(3)."""
        return time.clock_gettime(~self.pid << 3 | 2) * 1000

    def peak_mb(self) -> float:
        """The most resident memory since `reset_peak`, or 0 if the process has ended."""
        status = Path(f"/proc/{self.pid}/status").read_bytes()
        fields = status.partition(b"VmHWM:")[2].split(maxsplit=1)
        return int(fields[0]) * 1024 / 1e6 if fields else 0

    def reset_peak(self) -> None:
        Path(f"/proc/{self.pid}/clear_refs").write_bytes(b"5")

    def is_running(self) -> bool:
        """Whether a thread has a CPU, waits for one, or waits for the disk."""
        for task in Path(f"/proc/{self.pid}/task").iterdir():
            try:
                if (task / "stat").read_bytes().rpartition(b") ")[2][:1] in b"RD":
                    return True
            except OSError:
                continue  # The thread has ended.
        return False


class Installation:
    """Shards with the given numbers of nodes. As a context manager, it runs them.

    The data of all cases is in the keyspace `default`, whose leader is `owner`. A request to
    `other` takes a detour: that node belongs to another shard, or it is a follower.
    """

    memory_limit = MEMORY_LIMIT
    #: More flags of each node.
    flags: tuple[str, ...] = ()
    #: Whether `default` is spread over all shards. Then `owner` has only a part of it.
    is_spread = False

    def __init__(self, binary: str, home: Path, sizes: list[int]):
        self.binary, self.home, self.sizes = binary, home, sizes
        self.group = Nodes(binary, home, sizes, free_ports=True)
        self.nodes = [
            Node(self.group, shard, ordinal)
            for shard, ordinals in enumerate(self.group.shards)
            for ordinal in ordinals
        ]
        self.owner, self.other = self.nodes[0], self.nodes[-1]
        self.detour = "another shard" if len(sizes) > 1 else "a follower"
        self.env = environment_without("LARDER_", "MALLOC_")

    def start(self) -> None:
        """Starts all nodes without data, and creates the keyspaces."""
        self.home.mkdir(parents=True)
        for node in self.nodes:
            self.spawn(node)
        self.create_keyspaces()
        if self.sizes[0] > 1:
            self.owner = eventually("a leader", self.leader)
            self.other = next(node for node in self.nodes if node is not self.owner)

    def create_keyspaces(self) -> None:
        first = self.nodes[0]
        self.command(first, "keyspace", "set", "default", "--policy", "noeviction")
        last = len(self.sizes) - 1
        # Database 1 is the destination of MOVE and COPY.
        keyspaces = [(1, last, "64MiB" if last else "2MiB")]
        keyspaces += [(PROBE_DATABASE + shard, shard, "2MiB") for shard in range(last + 1)]
        for name, shard, size in keyspaces:
            settings = ["--shard", str(shard), "--max-memory", size, "--policy", "noeviction"]
            self.command(first, "keyspace", "create", str(name), *settings)
        if self.is_spread:
            self.command(first, *SPREAD)

    def peer_address(self, node: Node) -> str:
        """Where the other members reach a node."""
        return node.endpoint("peer")

    def spawn(self, node: Node) -> None:
        peers = [f"{n.ordinal}={self.peer_address(n)}" for n in self.nodes if n.shard == node.shard]
        self.group.extra.setdefault(node.ordinal, {})["PEERS"] = ",".join(peers)
        self.group.binary = self.binary
        flags = "--memory-limit", self.memory_limit, *self.flags
        own = os.sched_getaffinity(0)
        os.sched_setaffinity(0, sorted(own)[:CPUS])  # The child inherits it.
        self.group.start(node.ordinal, *flags, env=self.env)
        os.sched_setaffinity(0, own)

    def command(self, node: Node, *arguments: str) -> None:
        """Runs `larder` as a client, until it succeeds."""

        def succeeds() -> bool:
            line = [self.binary, *arguments, "--endpoints", node.endpoint()]
            done = subprocess.run(line, env=self.env, capture_output=True, text=True, check=False)
            assert done.returncode == 0 or "already exists" in done.stderr, done.stderr
            return True

        eventually(f"larder {' '.join(arguments)}", succeeds)

    def leader(self) -> Node | None:
        client = Client(self.nodes[0].address("redis-cluster"))
        port = client.call("CLUSTER", "SLOTS")[0][2][1]
        client.close()
        return next((node for node in self.nodes if node.ports["redis-cluster"] == port), None)

    def kill(self) -> None:
        for process in self.group.processes.values():
            process.kill()
            process.wait()

    def stop(self) -> None:
        self.kill()
        shutil.rmtree(self.home, ignore_errors=True)

    def logs(self) -> str:
        return self.group.logs()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            print(self.logs())
            self.stop()
            raise
        return self

    def __exit__(self, *_) -> None:
        self.stop()
