"""Several shards, and a rebalance and a failover under the clients of a spread keyspace."""

import os
import re
import subprocess
from pathlib import Path

from wire import Connection

from nodes import Nodes, converges, eventually

LIMIT = 120.0  # seconds for each step
WRITES = 20  # that show that a client uses a node


class Installation(Nodes):
    """Shards with these numbers of nodes. The ordinals of all nodes count from 0."""

    def __init__(self, binary: str, home: Path, sizes: list[int]):
        super().__init__(binary, home)
        self.shards = [
            list(range(sum(sizes[:at]), sum(sizes[: at + 1]))) for at in range(len(sizes))
        ]
        placed = [(shard, ordinal) for shard, own in enumerate(self.shards) for ordinal in own]
        listed = ",".join(f"{shard}={self.endpoint(ordinal)}" for shard, ordinal in placed)
        for shard, ordinal in placed:
            peers = (f"{one}={self.address}:{self.port(one, 1)}" for one in self.shards[shard])
            self.extra[ordinal] = {"SHARD": shard, "SHARDS": listed, "PEERS": ",".join(peers)}

    def start_all(self) -> None:
        for ordinal in self.extra:
            self.start(ordinal)
        self.wait_ready()

    def larder(self, *arguments: str) -> str:
        command = [self.binary, "--endpoints", self.endpoint(0), *arguments]
        env = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, env=env)
        assert done.returncode == 0, f"{arguments}: {done.stdout} {done.stderr}"
        return done.stdout

    def ask(self, ordinal: int, *words: object, kind: int = 4) -> bytes:
        """The reply to a command on the port for Redis Cluster, or on that of another kind."""
        node = Connection(self.address, self.port(ordinal, kind))
        try:
            return node.ask(*words)
        finally:
            node.close()

    def leaders(self) -> list[int]:
        """The ordinal of the leader of each shard."""

        def leader(shard: list[int]) -> int:
            running = (ordinal for ordinal in shard if ordinal in self.processes)
            (found,) = (one for one in running if b"master" in self.ask(one, "ROLE"))
            return found

        return eventually("a leader of each shard", lambda: list(map(leader, self.shards)))

    def sets(self) -> dict[int, tuple[int, int]]:
        """How many SETs each node has run, and how many it has redirected."""

        def counts(ordinal: int) -> tuple[int, int]:
            info = self.ask(ordinal, "INFO", "commandstats")
            found = re.search(rb"cmdstat_set:calls=(\d+).*rejected_calls=(\d+)", info)
            return (int(found[1]), int(found[2])) if found else (0, 0)

        return {ordinal: counts(ordinal) for ordinal in self.processes}

    def went_straight(self, before: dict[int, tuple[int, int]]) -> bool:
        """Whether all leaders and no other nodes have run SETs since `before`, without MOVED."""
        leaders, now = self.leaders(), self.sets()
        return all(
            redirected == before[ordinal][1] and (ran > before[ordinal][0]) == (ordinal in leaders)
            for ordinal, (ran, redirected) in now.items()
        )

    def wait_for_straight_writes(self) -> None:
        """Returns once the clients, which go on writing, send each SET to the owner of its key."""

        def total(counts: dict[int, tuple[int, int]]) -> int:
            return sum(ran for ran, _ in counts.values())

        def goes_straight() -> bool:
            before = self.sets()
            enough = total(before) + WRITES * len(self.shards)
            eventually("more writes", lambda: total(self.sets()) >= enough)
            return self.went_straight(before)

        converges("writes that go straight to the owners", goes_straight, LIMIT)

    def fail_over(self) -> None:
        """Kills the leader of the last shard."""
        self.kill(self.leaders()[-1])
        self.leaders()

    def cluster_nodes(self) -> str:
        """The addresses for clients of Redis Cluster, with commas between them."""
        return ",".join(f"{self.address}:{self.port(ordinal, 4)}" for ordinal in self.processes)
