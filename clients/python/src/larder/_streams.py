"""Watches, which continue at another node, and scans."""

import math
from collections import deque
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, Self, TypeVar

import grpc

from ._calls import Attempts, Caller
from ._cluster import Cluster
from ._pool import Connection
from ._status import broken
from .errors import LarderError, Unavailable
from .operations import Entry, entry_of
from .v1 import cache_pb2 as pb

T = TypeVar("T")

# Seconds before a stream is opened again, so that a proxy that ends streams causes no busy loop.
_PAUSE = 0.2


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


class _Stream(Generic[T]):
    _method: str

    def __init__(self, cluster: Cluster, caller: Caller, request: Any) -> None:
        self._cluster, self._caller, self._request = cluster, caller, request
        self._items: deque[T] = deque()
        self._call: Any = None
        self._connection: Connection | None = None
        self._done = False

    def _take(self, response: Any) -> None:
        """Queues the items of a response, and moves the request past them."""
        raise NotImplementedError

    def _interrupted(self) -> None:
        """Prepares the request for a new stream."""

    def _deadline(self) -> float:
        """Until when a broken stream is opened again."""
        return self._cluster.deadline()

    async def _receive(self) -> None:
        """Takes one response."""
        runtime, attempts = self._cluster.runtime, None
        while not self._done:
            if self._call is None or self._connection is None:
                attempts = attempts or Attempts(self._caller, self._deadline())
                self._connection = await attempts.connect()
                method = self._connection.methods[self._method]
                self._call = method(self._request, metadata=self._connection.metadata)
                if self._done:
                    self._call.cancel()
            try:
                response = await runtime.read(self._call)
                if response is not None:
                    self._take(response)
                    return
                failure: Exception = broken("the stream ended early")
            except (grpc.RpcError, LarderError) as error:
                failure = error
            connection, self._connection, self._call = self._connection, None, None
            if not self._done:
                attempts = attempts or Attempts(self._caller, self._deadline())
                await attempts.failed(connection, failure)
                self._interrupted()
                await runtime.sleep(_PAUSE)

    def close(self) -> None:
        """Ends the iteration, also in another thread or task."""
        self._done = True
        if (call := self._call) is not None:
            call.cancel()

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

    async def begin(self) -> None:
        """Receives all present keys first, because a stream cannot resume among them."""
        try:
            while not self._has_begun:
                await self._receive()
        except BaseException:
            self.close()
            raise

    def _deadline(self) -> float:
        return math.inf if self._has_begun else self._cluster.deadline()

    def _take(self, response: pb.WatchResponse) -> None:
        self._items.extend(map(_change, response.changes))
        if response.HasField("position"):
            self._has_begun, self._request.present = True, False
            self._request.after.CopyFrom(response.position)

    def _interrupted(self) -> None:
        if not self._has_begun:
            self._items.clear()


class Scan(_Stream[Entry]):
    """Keys in byte order, as of one revision. Raises `Unavailable` if its node fails midway."""

    _method = "Scan"
    _has_begun = False

    def _take(self, response: pb.ScanResponse) -> None:
        self._items.extend(entry_of(entry.key, entry) for entry in response.entries)
        self._has_begun = self._has_begun or bool(response.entries)
        if response.done:
            self.close()

    def _interrupted(self) -> None:
        if self._has_begun:
            self.close()
            why = "the scan was interrupted; scan again, or start after the last key"
            raise Unavailable(why, "UNAVAILABLE", "UNAVAILABLE")


def _change(change: pb.WatchedChange) -> Change:
    key, at = change.entry.key, change.position
    position = Position(at.revision, at.changes, at.cluster, at.keyspaces)
    return Change(
        reason=pb.ChangeReason.Name(change.reason).removeprefix("CHANGE_REASON_").lower(),
        key=key,
        entry=entry_of(key, change.entry) if change.entry.version else None,
        previous=entry_of(key, change.previous) if change.HasField("previous") else None,
        position=position if change.HasField("position") else None,
    )
