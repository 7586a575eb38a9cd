"""The connections, the sessions and the leases that the keyspaces of one client share."""

import os
import threading
import weakref
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable
from time import monotonic
from typing import Any

from ._background import Background
from ._breaker import Breaker
from ._calls import Caller
from ._connection import Purpose
from ._consistency import needs_quorum
from ._deadline import explicit_deadline
from ._flight import Flights
from ._near_entries import Entries
from ._placement import Placement
from ._runtime import Runtime
from ._session import Session, Undo
from ._settings import Settings
from ._written import written_keys
from .v1 import cache_pb2 as pb

# A node allows 480 streams and waiting calls on a connection, and frees them with a delay.
_MAX_SLOTS = 400
# The least seconds for `close`. After them, the cluster cleans up by TTL.
_MIN_CLOSE_TIMEOUT = 2.0

_WAITING = Purpose(waits=True)


class Slot:
    """Capacity for one stream or waiting call, until it is released or garbage collected."""

    def __init__(self, caller: Caller, taken: "weakref.WeakSet[Slot]") -> None:
        self.caller, self._taken = caller, taken
        taken.add(self)

    def release(self) -> None:
        self._taken.discard(self)


class Cluster:
    def __init__(self, settings: Settings, runtime: Runtime, near: dict[Entries, str]) -> None:
        self._settings, self.runtime, self.timeout = settings, runtime, settings.timeout
        self.calls = Caller(settings, runtime, Purpose())
        self._local = Caller(settings, runtime, Purpose(needs_quorum=False))
        self.background = Background(runtime, settings.timeout)
        self.placement = Placement(self.calls)
        self.breaker = Breaker(self.calls, self.placement)
        # By shard, because a write that waits for one shard fills the window of its session.
        self._sessions: dict[int, Session] = {}
        self.flights = Flights()
        # The keyspace of each near cache, in all event loops of this process.
        self.near = near
        # Each function gives up a lock, a place in its queue, or a fill's lease.
        self.leases: set[Callable[[], object]] = set()
        # The process that has created the cluster. Not every fork runs Python's hooks.
        self.pid = os.getpid()
        self.finalizer: AsyncGenerator[None, None] | None = None
        # Cancels the close that would follow the garbage collection of an asyncio client.
        self.forget: Callable[[], object] = lambda: None
        self._mutex = threading.Lock()
        self._slots: defaultdict[Purpose, dict[Caller, weakref.WeakSet[Slot]]] = defaultdict(dict)
        self._closed: Any = None

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a child of the one that created the cluster."""
        return self.pid != os.getpid()

    def deadline(self) -> float:
        """For one step of a call."""
        return explicit_deadline() or monotonic() + self.timeout

    def read(
        self, method: str, request: Any, options: pb.ReadOptions | None, deadline: float
    ) -> Awaitable[Any]:
        if options is None:
            return self.calls.call(method, request, deadline)
        request.read.CopyFrom(options)
        caller = self.calls if needs_quorum(options) else self._local
        return caller.call(method, request, deadline)

    async def write(
        self, method: str, request: Any, deadline: float, undo: Undo | None = None
    ) -> Any:
        """Applies a write once, in the session of its shard."""
        keyspace, keys = written_keys(request)
        await self.placement.learn(keyspace, deadline)
        shard = self.placement.shard_of(keyspace, keys[0] if keys else b"")
        if (session := self._sessions.get(shard)) is None:
            session = self._sessions.setdefault(shard, Session(self.calls, self.background))
        try:
            return await session.write(method, request, deadline, undo)
        finally:
            self.wrote(keyspace, keys)

    def wrote(self, keyspace: str, keys: list[bytes]) -> None:
        """Lets the client read its own writes from its near caches."""
        for entries, name in self.near.copy().items():
            if name == (keyspace or "default"):
                entries.changed(keys)

    async def call_waiting(self, method: str, request: Any, deadline: float) -> Any:
        """Makes a call that waits for another client."""
        slot = self.reserve(_WAITING)
        try:
            return await slot.caller.call(method, request, deadline)
        finally:
            slot.release()

    def reserve(self, purpose: Purpose) -> Slot:
        """Streams and waiting calls have their own connections, so they cannot keep out writes."""
        with self._mutex:
            callers = self._slots[purpose]
            caller = next((one for one in callers if len(callers[one]) < _MAX_SLOTS), None)
            if caller is None:
                caller = Caller(self._settings, self.runtime, purpose)
                caller.pool.is_closed = self.calls.pool.is_closed
                callers[caller] = weakref.WeakSet()
            return Slot(caller, callers[caller])

    async def close(self) -> None:
        if self._closed is None:
            self._closed = self.runtime.Event()
            for give_up in list(self.leases):
                give_up()
            self.runtime.spawn(self._close, essential=True)
        limit = explicit_deadline() or self._close_deadline() + _MIN_CLOSE_TIMEOUT
        await self.runtime.wait(self._closed, limit - monotonic())

    def _close_deadline(self) -> float:
        return monotonic() + max(self.timeout, _MIN_CLOSE_TIMEOUT)

    async def _close(self) -> None:
        await self.background.finish(self._close_deadline())
        deadline = monotonic() + _MIN_CLOSE_TIMEOUT
        for session in list(self._sessions.values()):
            await session.close(deadline)
        await self.calls.pool.close()
        with self._mutex:
            others = [caller for callers in self._slots.values() for caller in callers]
        for caller in self._local, *others:
            await caller.pool.close()
        self._closed.set()
