"""One node whose cache is full, and the repair of its keys after a case.

Each value is sent on its own. After COPY, keys would share one value, and leave memory free.
"""

import itertools
import re
from collections.abc import Iterable
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path

from fixtures import LIBRARY, SCRIPT
from harness.installation import Installation
from harness.resp import Client, ReplyError
from harness.timeouts import eventually
from sized_values import SMALL, Size, create, numbered

LIMIT_MIB = 512
#: Strings of this size take the memory that the keys of the cases leave. One more takes the rest.
FILLER, LAST_FILLER = b"f" * 225_000, b"rest"
FREE_BYTES = 2000
#: More than a tiny element counts.
ELEMENT_BYTES = 120
PIPELINE_BYTES = 4_000_000
START_SECONDS = 120


class FullNode(Installation):
    """A node that evicts any key."""

    #: Without a snapshot, a restart replays the entries of all cases.
    flags = ("--snapshot-log-bytes", "16Gi")

    def __init__(self, binary: str, home: Path) -> None:
        super().__init__(binary, home, [1])

    def create_keyspaces(self) -> None:
        self.kind, self.size = "", SMALL
        #: What MEMORY USAGE replies for each key while it is unchanged.
        self.usage: dict[bytes, int] = {}
        #: So many of the first keys may have changed.
        self.used_keys = 0
        self.command(self.owner, "keyspace", "set", "default", "--policy", "allkeys")
        self.connect()

    def connect(self) -> None:
        """Waits until the node has applied its whole log."""

        def is_settled() -> bool:
            if self.has_ended():
                return True
            self.client = Client(self.owner.address())
            return self.client.call("SET", LAST_FILLER, "") == b"OK"

        eventually("the node to take writes", is_settled, START_SECONDS)
        if self.has_ended():
            raise ConnectionError("the node has ended")

    def has_ended(self) -> bool:
        return self.owner.process.poll() is not None

    def peak_mib(self) -> float:
        return 0 if self.has_ended() else self.owner.peak_mb() * 1e6 / 2**20

    def disk_bytes(self) -> int:
        total = 0
        for path in self.home.rglob("*"):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    def snapshots(self) -> float:
        connection = HTTPConnection(*self.owner.address("http"), timeout=30)
        connection.request("GET", "/metrics")
        page = connection.getresponse().read().decode()
        connection.close()
        return float(re.search(r'larder_snapshots_total{kind="built"} (\S+)', page)[1])

    def crash_and_restart(self) -> None:
        self.kill()
        self.spawn(self.owner)
        self.connect()

    def send(self, commands: Iterable[list]) -> list:
        """Sends pipelines of a moderate size, and raises an error reply."""
        replies, pipeline, length = [], [], 0
        for command in commands:
            pipeline.append(command)
            length += sum(len(word) if isinstance(word, bytes) else 1000 for word in command)
            if length >= PIPELINE_BYTES:
                replies += self.client.pipeline(pipeline)
                pipeline, length = [], 0
        replies += self.client.pipeline(pipeline)
        for reply in replies:
            if isinstance(reply, ReplyError):
                raise reply
        return replies

    def usages(self, keys: list[bytes]) -> dict[bytes, int]:
        return dict(zip(keys, self.send(["MEMORY", "USAGE", key] for key in keys), strict=True))

    def free_bytes(self) -> int:
        info = dict(re.findall(rb"(\w+):(\d+)", self.client.call("INFO", "memory")))
        return int(info[b"keyspace_maxmemory"]) - int(info[b"keyspace_used_memory"])

    def delete(self, keys: list[bytes]) -> None:
        self.send(["DEL", *keys[at : at + 1000]] for at in range(0, len(keys), 1000))

    def fill(self, kind: str, size: Size, keeps_changes: bool = False) -> None:
        """Stores the values of a kind and size, and fillers. Writes only the keys that differ.

        With `keeps_changes`, a key that still has its large value stays as it is.
        """
        if (kind, size) != (self.kind, self.size):
            self.kind, self.size, self.usage = kind, size, {}
        self.send([["SELECT", 1], ["FLUSHDB"], ["SELECT", 0], ["SCRIPT", "LOAD", SCRIPT]])
        self.client.call("FUNCTION", "LOAD", "REPLACE", LIBRARY)
        present = set(self.client.call("KEYS", "*"))
        fillers = {key for key in present if key.startswith(b"filler:")}
        intact = present & self.usage.keys()
        used = [key for key in map(numbered, range(self.used_keys)) if key in intact]
        ttls = self.send(["TTL", key] for key in used)
        self.send(["PERSIST", key] for key, ttl in zip(used, ttls, strict=True) if ttl >= 0)
        length = SMALL.length if kind == "hyperloglog" else size.length
        length += ELEMENT_BYTES * (size.elements - 1)
        tolerance = length // 100 if keeps_changes or size.is_long else 0
        changes = {key: abs((now or 0) - self.usage[key]) for key, now in self.usages(used).items()}
        intact -= {key for key, change in changes.items() if change > tolerance}
        if not any(changes[key] for key in intact & changes.keys()):
            self.used_keys = 0
        self.delete(sorted(present - intact - fillers))
        missing = [n for n in range(size.keys) if numbered(n) not in intact]
        self.set_fillers(fillers, sum(self.usage.get(numbered(n), length + 1000) for n in missing))
        self.send(one for n in missing for one in create(kind, size, n))
        created = self.usages([*map(numbered, missing)])
        self.usage |= {key: usage for key, usage in created.items() if usage}
        self.set_fillers(fillers, 0)
        self.client.call("SET", LAST_FILLER, b"f" * max(0, self.free_bytes() - FREE_BYTES))

    def set_fillers(self, fillers: set[bytes], reserved_bytes: int) -> None:
        """Adds or deletes fillers, until less than one more would fit."""
        count = (self.free_bytes() - reserved_bytes - FREE_BYTES) // (len(FILLER) + 200)
        self.delete([fillers.pop() for _ in range(min(-count, len(fillers)))])
        names = (b"filler:%d" % number for number in itertools.count())
        added = [*itertools.islice((name for name in names if name not in fillers), max(0, count))]
        self.send(["SET", name, FILLER] for name in added)
        fillers.update(added)
