"""The values of a near cache, and the knowledge of how stale they may be.

A watch removes each key that changes, but it may lag. So the cache reads *marks*: a mark is the
time at which a linearizable read was sent, and the revision that it returned. Once the watch has
passed that revision, the cache knows of every write that was acknowledged before that time.

Invariants:
1. A value is kept only if neither the watch nor a write of this client has named its key since
   before the read was sent.
2. Only a later response of the watch confirms a mark. A restored cluster counts its revisions anew,
   so the last position of a broken watch proves nothing.
3. `bytes` is the counted size of the values, and at most the capacity. Eviction is in FIFO order
   with a second chance (CLOCK).
"""

import math
import threading
from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from time import monotonic

from .v1 import cache_pb2 as pb

# Counted bytes of an entry besides its key and value: what CPython needs for it.
_OVERHEAD = 320
# The most marks that wait for the watch.
_MAX_MARKS = 64


@dataclass(slots=True)
class Cached:
    # None if the key is missing.
    value: bytes | None
    size: int
    read_at: float
    expires_at: float
    is_used: bool = False


class Entries:
    def __init__(self, capacity: int, max_staleness: float) -> None:
        self._capacity, self._max_staleness = capacity, max_staleness
        self._mutex = threading.Lock()
        self._cached: OrderedDict[bytes, Cached] = OrderedDict()
        self.bytes = 0
        # The ticket of the reads of each key. A change of the key voids it.
        self._reading: dict[bytes, object] = {}
        self._marks: deque[tuple[float, pb.ResponseHeader]] = deque(maxlen=_MAX_MARKS)
        # Every write that was acknowledged before this time is known here.
        self._fresh_as_of = -math.inf
        self._is_watched = False
        # Whether the cache was used since the last mark.
        self.is_used = False

    def find(self, key: bytes) -> Cached | None:
        """Takes no mutex, so it reads the time of the knowledge before the value."""
        self.is_used = True
        now, fresh_as_of = monotonic(), self._fresh_as_of
        if (cached := self._cached.get(key)) is None or now >= cached.expires_at:
            return None
        if now - max(fresh_as_of, cached.read_at) > self._max_staleness:
            return None
        cached.is_used = True
        return cached

    def begin_read(self, key: bytes) -> object:
        with self._mutex:
            return self._reading.setdefault(key, object()) if self._is_watched else object()

    def end_read(
        self, key: bytes, ticket: object, sent: float, response: pb.GetResponse | None
    ) -> None:
        with self._mutex:
            if self._reading.get(key) is not ticket:
                return
            self._remove(key)
            if response is None or response.HasField("hash"):
                return
            value = response.value if response.found else None
            if (size := _OVERHEAD + len(key) + len(value or b"")) > self._capacity:
                return
            while self.bytes + size > self._capacity:
                self._evict()
            ttl = response.ttl_ms / 1000 if response.HasField("ttl_ms") else math.inf
            self._cached[key] = Cached(value, size, sent, sent + ttl)
            self.bytes += size

    def _evict(self) -> None:
        key, oldest = next(iter(self._cached.items()))
        if oldest.is_used:
            oldest.is_used = False
            self._cached.move_to_end(key)
        else:
            self.bytes -= self._cached.pop(key).size

    def _remove(self, key: bytes) -> None:
        self._reading.pop(key, None)
        if cached := self._cached.pop(key, None):
            self.bytes -= cached.size

    def changed(self, keys: Iterable[bytes]) -> None:
        with self._mutex:
            for key in keys:
                self._remove(key)

    def marked(self, sent: float, header: pb.ResponseHeader) -> None:
        with self._mutex:
            self._marks.append((sent, header))

    def follow(self, response: pb.WatchResponse) -> None:
        self.changed(change.entry.key for change in response.changes)
        # A position may be in the middle of a transaction's changes.
        complete = response.position.revision - bool(response.position.changes)
        with self._mutex:
            self._is_watched = True
            while self._marks and self._marks[0][1].revision <= complete:
                sent, header = self._marks.popleft()
                if header.cluster_id == response.header.cluster_id:
                    self._fresh_as_of = sent

    def forget_all(self) -> None:
        """Nothing is kept until the next watch has begun."""
        with self._mutex:
            self._is_watched, self._fresh_as_of, self.bytes = False, -math.inf, 0
            for collection in self._cached, self._reading, self._marks:
                collection.clear()
