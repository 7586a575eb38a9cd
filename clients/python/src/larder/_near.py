"""A near cache: keeps values in this process, so that most reads need no network.

Each process and event loop has values and a watch of its own, from its first read on. So the child
of a fork never returns what its parent has cached. The master of uWSGI only reads through, because
it must have no thread when it forks (`_runtime.UwsgiMaster`).
"""

import logging
import weakref
from dataclasses import dataclass
from time import monotonic
from typing import Self

from . import _fork
from ._binding import Binding
from ._cluster import Cluster
from ._descriptors import is_uwsgi_master
from ._near_entries import Entries
from ._stats import Counters, NearStats
from ._streams import Watch
from ._values import Data, encode, milliseconds
from .errors import LarderError, Unavailable
from .operations import value_of
from .v1 import cache_pb2 as pb

_log = logging.getLogger("larder")

_LEAST_STALENESS = 0.04
# While the cache is used, it reads a mark this many times within `max_staleness`.
_MARKS_PER_STALENESS = 4
# The most seconds between two marks, and between two reports of the watch.
_LONGEST_INTERVAL = 10.0
# Seconds before a new watch. The longer pause follows an error that only an operator can end.
_PAUSE, _LONG_PAUSE = 0.2, 10.0


@dataclass(frozen=True)
class NearOptions:
    keyspace: str
    prefix: bytes
    capacity: int
    max_staleness: float


class NearCache:
    """Keeps the values of a keyspace in this process. `with` closes it."""

    def __init__(self, binding: Binding, options: NearOptions) -> None:
        if not options.max_staleness >= _LEAST_STALENESS:
            raise ValueError(
                f"max_staleness is {options.max_staleness} s, but the least is {_LEAST_STALENESS}; "
                "for a fresh value, read the key from the client"
            )
        if options.capacity < 1:
            raise ValueError(f"the capacity is {options.capacity}; give a number of bytes above 0")
        self._binding, self._options, self._counters = binding, options, Counters()
        self._followers: dict[Cluster, _Follower] = {}
        self._is_closed = False
        weakref.finalize(self, _stop, self._followers).atexit = False

    async def get(self, key: Data) -> bytes | None:
        """The value, or None if the key is missing. It is at most `max_staleness` old."""
        cluster, key = self._binding.cluster(), encode(key)
        follower = self._followers.get(cluster)
        if follower and (cached := follower.entries.find(key)):
            self._counters.hits += 1
            return cached.value
        self._counters.misses += 1
        deadline = cluster.deadline()
        request = pb.GetRequest(key=key, keyspace=self._options.keyspace)
        if self._is_closed or not key.startswith(self._options.prefix) or is_uwsgi_master():
            return value_of(await cluster.calls.call("Get", request, deadline))
        entries = (await self._follower(cluster, deadline)).entries
        ticket, sent, response = entries.begin_read(key), monotonic(), None
        try:
            response = await cluster.calls.call("Get", request, deadline)
        finally:
            entries.end_read(key, ticket, sent, response)
        return value_of(response)

    async def _follower(self, cluster: Cluster, deadline: float) -> "_Follower":
        """The first reads wait for the watch, so that they raise a mistake such as CROSS_SLOT."""
        if (follower := self._followers.get(cluster)) is None:
            for other in list(self._followers):
                if other.is_inherited or other.calls.pool.is_closed:
                    self._followers.pop(other, None)
            new = _Follower(self._binding, cluster, self._options)
            if (follower := self._followers.setdefault(cluster, new)) is new:
                new.start()
        if not follower.tried.is_set():
            await cluster.runtime.wait(follower.tried, (deadline - monotonic()) / 2)
        if error := follower.mistake:
            self._followers.pop(cluster, None)
            raise type(error)(*error.args)
        return follower

    def stats(self) -> NearStats:
        """How often the cache could answer."""
        size = sum(follower.entries.bytes for follower in list(self._followers.values()))
        return NearStats(self._counters.hits, self._counters.misses, size)

    def close(self) -> None:
        """Frees the values and ends the watch. Later reads go to the cluster."""
        self._is_closed = True
        _stop(self._followers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _stop(followers: dict[Cluster, "_Follower"]) -> None:
    while followers:
        followers.popitem()[1].stop()


class _Changes(Watch):
    def __init__(self, binding: Binding, request: pb.WatchRequest, entries: Entries) -> None:
        super().__init__(binding, request)
        self._entries = entries

    def _take(self, response: pb.WatchResponse) -> None:
        self._entries.follow(response)
        del response.changes[:]
        super()._take(response)


class _Follower:
    """Follows the watch and reads the marks, in one process and event loop."""

    def __init__(self, binding: Binding, cluster: Cluster, options: NearOptions) -> None:
        self._binding, self._cluster, self._options = binding, cluster, options
        self._interval = min(options.max_staleness / _MARKS_PER_STALENESS, _LONGEST_INTERVAL)
        self.entries = Entries(options.capacity, options.max_staleness)
        # Set when the first watch has begun or failed.
        self.tried = cluster.runtime.Event()
        # Why the first watch was refused.
        self.mistake: LarderError | None = None
        self._watch: Watch | None = None
        self._is_stopped = False

    def start(self) -> None:
        self._cluster.near[self.entries] = self._options.keyspace or "default"
        _fork.INTERRUPTIBLE.add(self)
        self._cluster.runtime.spawn(self._follow, traced=False)
        self._cluster.runtime.spawn(self._mark, traced=False)

    def stop(self) -> None:
        """The garbage collector may call this in any thread, so it takes no mutex."""
        self._is_stopped = True

    def interrupt(self) -> None:
        """Ends the present watch. The next one begins with an empty cache."""
        if watch := self._watch:
            watch.close()

    def _is_running(self) -> bool:
        return not (self._is_stopped or self._cluster.calls.pool.is_closed)

    async def _follow(self) -> None:
        keys = pb.WatchRange(keyspace=self._options.keyspace, prefix=self._options.prefix)
        report_ms = milliseconds(self._interval)
        while self._is_running():
            request = pb.WatchRequest(ranges=[keys], keys_only=True, report_ms=report_ms)
            self._watch, pause = _Changes(self._binding, request, self.entries), _PAUSE
            try:
                await self._watch.begin()
                self.tried.set()
                await anext(self._watch, None)
            except LarderError as error:
                if not self.tried.is_set() and not isinstance(error, Unavailable):
                    self.mistake, self._is_stopped = error, True
                elif error.reason == "CROSS_SLOT":
                    _log.warning("the near cache is off: %s", error)
                    pause = _LONG_PAUSE
                elif self._is_running():
                    _log.info("the near cache starts again: %s", error)
            finally:
                self._watch.close()
                self.entries.forget_all()
                self.tried.set()
            await self._cluster.runtime.sleep(pause)

    async def _mark(self) -> None:
        cluster, options = self._cluster, self._options
        # Any key with the prefix will do, and this one hardly has a value.
        request = pb.GetRequest(key=options.prefix + b"\0", keyspace=options.keyspace)
        timeout = min(max(options.max_staleness, 1.0), _LONGEST_INTERVAL)
        try:
            while self._is_running():
                await cluster.runtime.sleep(self._interval)
                if self.entries.is_used and self._is_running():
                    self.entries.is_used, sent = False, monotonic()
                    try:
                        response = await cluster.calls.call("Get", request, sent + timeout)
                    except LarderError:
                        continue
                    self.entries.marked(sent, response.header)
        finally:
            cluster.near.pop(self.entries, None)
            self.interrupt()
