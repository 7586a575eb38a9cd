"""Several shards, and a rebalance and a failover under the clients of a spread keyspace."""

import re
import subprocess
from binascii import crc_hqx
from collections.abc import Callable
from contextlib import ExitStack, closing

from harness.nodes import Nodes, environment_without
from harness.resp import Connection
from harness.timeouts import converges, eventually

LIMIT = 120.0  # seconds for each step
WRITES = 20  # that show that a client uses a node
#: The slots of each of three shards.
RANGES = [[(0, 5503)], [(8192, 13631)], [(5504, 8191), (13632, 16383)]]


def slot_of(key: bytes) -> int:
    tag = re.match(rb"[^{]*{([^}]+)}", key)
    return crc_hqx(tag[1] if tag else key, 0) % 16384


def shard_of(key: bytes) -> int:
    """The owner of a key in a keyspace that is spread over three shards."""
    slot = slot_of(key)
    return next(at for at, own in enumerate(RANGES) if any(a <= slot <= b for a, b in own))


class Shards(Nodes):
    """Nodes, with the steps and observations of the tests of several shards."""

    def larder(self, *arguments: str) -> str:
        command = [self.binary, "--endpoints", self.endpoint(0), *arguments]
        env = environment_without("LARDER_")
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

    def keys_set_during(self, write: Callable[[], object]) -> dict[int, list[bytes]]:
        """The keys of the SETs that each node takes from clients, also as a proxy."""
        with ExitStack() as stack:
            monitors = {}
            for ordinal in self.processes:
                monitor = Connection(self.address, self.port(ordinal, 3))
                monitors[ordinal] = stack.enter_context(closing(monitor))
                assert monitor.ask("MONITOR") == b"+OK\r\n"
            write()
            for ordinal in monitors:
                self.ask(ordinal, "ECHO", "the end")
            found: dict[int, list[bytes]] = {ordinal: [] for ordinal in monitors}
            for ordinal, monitor in monitors.items():
                while b'"the end"' not in (line := monitor.reply()):
                    found[ordinal] += re.findall(rb'(?i)\] "set" "([^"]*)"', line)
            return found

    def goes_straight(self, write: Callable[[], object]) -> bool:
        """Whether all leaders get SETs during `write`, each only for its own keys, and no MOVED."""
        before, keys = self.sets(), self.keys_set_during(write)
        redirects = any(now[1] != before[ordinal][1] for ordinal, now in self.sets().items())
        taken = {(shard_of(key), ordinal) for ordinal, own in keys.items() for key in own}
        return not redirects and taken == set(enumerate(self.leaders()))

    def wait_for_straight_writes(self) -> None:
        """Returns once the clients, which go on writing, send each SET to the owner of its key."""

        def total() -> int:
            return sum(ran for ran, _ in self.sets().values())

        def more_writes() -> None:
            enough = total() + WRITES * len(self.shards)
            eventually("more writes", lambda: total() >= enough)

        converges("writes straight to the owners", lambda: self.goes_straight(more_writes), LIMIT)

    def fail_over(self) -> None:
        """Kills the leader of the last shard."""
        self.kill(self.leaders()[-1])
        self.leaders()

    def cluster_nodes(self) -> str:
        """The addresses for clients of Redis Cluster, with commas between them."""
        return ",".join(f"{self.address}:{self.port(ordinal, 4)}" for ordinal in self.processes)
