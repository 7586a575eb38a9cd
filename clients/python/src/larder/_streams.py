"""Watches, which continue at another node, and scans."""

import math
from collections import deque
from dataclasses import dataclass, replace
from time import monotonic
from typing import Any, Generic, NamedTuple, Self, TypeVar

from ._binding import Binding
from ._calls import Attempts
from ._cluster import Cluster, Slot
from ._connection import Connection, Purpose
from ._consistency import needs_quorum
from ._deadline import explicit_deadline
from ._status import BROKEN, broken
from .errors import LarderError, Unavailable
from .operations import Entry, entry_of
from .v1 import cache_pb2 as pb

T = TypeVar("T")

# Seconds before a stream is opened again, so that a proxy that ends streams causes no busy loop.
_PAUSE = 0.2
# Seconds in which a node must accept a stream. Each failed attempt adds as much.
_ACCEPT_TIMEOUT = 2.0
# A watch waits without a deadline, so only pings show that its node has failed.
_WATCHES = Purpose(streams=True, ping_timeout_ms=3000)
# Seconds for one response of a watch that is too slow for those pings.
_SLOW_RESPONSE = 60.0


class Position(NamedTuple):
    """A point in the order of all changes. Store all four numbers to resume a watch later."""

    revision: int
    changes: int = 0
    cluster: int = 0
    keyspaces: int = 0


@dataclass(frozen=True)
class Change:
    """A change of a key.

    `reason` is `present`, `set`, `touched`, `deleted`, `expired`, `evicted`, or `elements` for a
    collection. `entry` is None if the key is gone. A `present` key has no position.
    """

    reason: str
    key: bytes
    entry: Entry | None
    previous: Entry | None
    position: Position | None

    @property
    def value(self) -> bytes | None:
        return self.entry.value if self.entry else None


class _Call:
    """One gRPC call of a stream."""

    def __init__(self, cluster: Cluster, slot: Slot, connection: Connection, call: Any) -> None:
        self.cluster, self.slot, self.connection, self.call = cluster, slot, connection, call
        self.is_accepted = False
        connection.streams.add(call)

    def end(self) -> None:
        if not self.cluster.is_inherited:
            self.call.cancel()
            self.connection.streams.discard(self.call)
            self.slot.release()


class _Stream(Generic[T]):
    _method: str

    def __init__(self, binding: Binding, request: Any) -> None:
        self._binding, self._request = binding, request
        self._items: deque[T] = deque()
        self._open: _Call | None = None
        self._done = False

    def _take(self, response: Any) -> None:
        """Queues the items of a response, and moves the request past them."""
        raise NotImplementedError

    def _purpose(self) -> Purpose:
        raise NotImplementedError

    def _prepare(self) -> None:
        """Runs before each call of the stream."""

    def _failed(self, error: LarderError) -> None:
        """Runs after a call that its node had accepted."""

    def _deadline(self, cluster: Cluster) -> float:
        """For the next response."""
        return cluster.deadline()

    def _longest_silence(self) -> float:
        return math.inf

    async def _receive(self) -> None:
        """Takes one response."""
        cluster = self._binding.cluster()
        deadline, attempts = self._deadline(cluster), None
        if self._open and self._open.cluster is not cluster:
            self._end_call()
        while not self._done:
            if (call := self._open) is None:
                self._prepare()
                slot = cluster.reserve(self._purpose())
                attempts = attempts or Attempts(slot.caller, deadline)
                attempts.caller = slot.caller
                connection = await attempts.connect()
                call = self._start(cluster, slot, connection)
            begun = monotonic()
            error = await self._read(call, deadline, attempts.count if attempts else 0)
            if error is None or self._done:
                return
            if call.is_accepted:
                self._failed(error)
            attempts = attempts or Attempts(call.slot.caller, deadline)
            await attempts.failed(call.connection, error, begun)
            await cluster.runtime.sleep(min(_PAUSE, max(deadline - monotonic(), 0) / 4))

    def _start(self, cluster: Cluster, slot: Slot, connection: Connection) -> _Call:
        method = connection.methods[self._method]
        started = method(self._request, metadata=connection.metadata)
        self._open = call = _Call(cluster, slot, connection, started)
        if self._done:
            call.end()
        return call

    async def _read(self, call: _Call, deadline: float, failures: int) -> LarderError | None:
        """Ends the call, unless it gives a response."""
        runtime, begun = call.cluster.runtime, monotonic()
        try:
            if not call.is_accepted:
                limit = min(deadline - begun, _ACCEPT_TIMEOUT * (1 + failures))
                await runtime.headers(call.call, limit)
                call.is_accepted, call.connection.failing_since = True, 0
            limit = min(deadline - monotonic(), self._longest_silence())
            if (response := await runtime.read(call.call, limit)) is None:
                raise broken("the stream ended early")
        except BaseException as cause:
            self._end_call()
            if isinstance(cause, TimeoutError):
                message = f"{call.connection.endpoint} has sent nothing"
                return LarderError(message, "DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED")
            if error := call.connection.translate(cause):
                return error
            if not call.is_accepted:
                call.slot.caller.pool.abandoned(call.connection, begun)
            raise
        self._take(response)
        return None

    def _end_call(self) -> None:
        call, self._open = self._open, None
        if call:
            call.end()

    def close(self) -> None:
        """Ends the iteration, also in another thread or task."""
        self._done = True
        self._end_call()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self._items:
            if self._done:
                raise StopAsyncIteration
            await self._receive()
        return self._items.popleft()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Watch(_Stream[Change]):
    """Each change once and in order. It waits for as long as the cluster is unavailable."""

    _method = "Watch"
    _has_begun = False
    # Since the latest change. One may be a failed node, and a second one is a slow transfer.
    _ping_timeouts = 0
    _is_slow = False

    async def begin(self) -> None:
        """Receives all present keys first, because a stream cannot resume among them."""
        try:
            while not (self._has_begun or self._done):
                await self._receive()
        except BaseException:
            self.close()
            raise

    def _purpose(self) -> Purpose:
        return Purpose(streams=True) if self._is_slow else _WATCHES

    def _failed(self, error: LarderError) -> None:
        self._ping_timeouts += error.reason == BROKEN and "ping timeout" in str(error)

    def _deadline(self, cluster: Cluster) -> float:
        return (explicit_deadline() or math.inf) if self._has_begun else cluster.deadline()

    def _longest_silence(self) -> float:
        return _SLOW_RESPONSE if self._is_slow else math.inf

    def _take(self, response: pb.WatchResponse) -> None:
        self._items.extend(map(_change, response.changes))
        if response.changes and self._has_begun:
            self._ping_timeouts = 0
        if response.HasField("position"):
            self._has_begun, self._request.present = True, False
            self._request.after.CopyFrom(response.position)

    def _prepare(self) -> None:
        self._is_slow = self._ping_timeouts >= (2 if self._has_begun else 1)
        if not self._has_begun:
            self._items.clear()


class Scan(_Stream[Entry]):
    """Keys in byte order, as of one revision. Raises `Unavailable` if its node fails midway."""

    _method = "Scan"
    _has_begun = False
    # A collection whose other elements follow.
    _partial: pb.Entry | None = None

    def _purpose(self) -> Purpose:
        return Purpose(needs_quorum=needs_quorum(self._request.read), streams=True)

    def _take(self, response: pb.ScanResponse) -> None:
        for part in response.entries:
            entry = self._partial or part
            if entry is not part:
                entry.elements.elements.extend(part.elements.elements)
            self._partial = entry if part.continues else None
            if not part.continues:
                self._items.append(entry_of(entry.key, entry))
        self._has_begun = self._has_begun or bool(response.entries)
        if response.done:
            self.close()

    def _prepare(self) -> None:
        if self._has_begun:
            self.close()
            why = "the scan was interrupted; scan again, or start after the last key"
            raise Unavailable(why, "UNAVAILABLE", "UNAVAILABLE")


def _change(change: pb.WatchedChange) -> Change:
    key, at = change.entry.key, change.position
    position = Position(at.revision, at.changes, at.cluster, at.keyspaces)
    entry = entry_of(key, change.entry) if change.entry.version else None
    return Change(
        reason=pb.ChangeReason.Name(change.reason).removeprefix("CHANGE_REASON_").lower(),
        key=key,
        entry=replace(entry, type="collection") if entry and change.is_collection else entry,
        previous=entry_of(key, change.previous) if change.HasField("previous") else None,
        position=position if change.HasField("position") else None,
    )
