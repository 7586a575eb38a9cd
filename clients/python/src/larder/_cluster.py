"""The connections, the session and the leases that the keyspaces of one client share."""

import threading
import weakref
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable
from time import monotonic
from typing import Any

from ._background import Background
from ._calls import Caller
from ._connection import Purpose
from ._consistency import needs_quorum
from ._deadline import DEADLINE
from ._runtime import Runtime
from ._session import Session
from ._settings import Settings
from ._waitlist import Waitlists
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
    def __init__(self, settings: Settings, runtime: Runtime) -> None:
        self._settings, self.runtime, self.timeout = settings, runtime, settings.timeout
        self.calls = Caller(settings, runtime, Purpose())
        self._local = Caller(settings, runtime, Purpose(needs_quorum=False))
        self.background = Background(runtime, settings.timeout)
        self.session = Session(self.calls, self.background)
        self.waitlists = Waitlists()
        # Each function gives up a lock, a place in its queue, or a fill's lease.
        self.leases: set[Callable[[], object]] = set()
        # Whether this process is a child of the one that created the cluster.
        self.is_inherited = False
        self.finalizer: AsyncGenerator[None, None] | None = None
        self._mutex = threading.Lock()
        self._slots: defaultdict[Purpose, dict[Caller, weakref.WeakSet[Slot]]] = defaultdict(dict)
        self._closed: Any = None

    def deadline(self) -> float:
        """For one step of a call."""
        return DEADLINE.get() or monotonic() + self.timeout

    def read(
        self, method: str, request: Any, options: pb.ReadOptions | None, deadline: float
    ) -> Awaitable[Any]:
        if options is None:
            return self.calls.call(method, request, deadline)
        request.read.CopyFrom(options)
        caller = self.calls if needs_quorum(options) else self._local
        return caller.call(method, request, deadline)

    async def write(self, method: str, request: Any) -> Any:
        return await self.session.write(method, request, self.deadline())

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
        limit = self.deadline() if DEADLINE.get() else self._close_deadline() + _MIN_CLOSE_TIMEOUT
        await self.runtime.wait(self._closed, limit - monotonic())

    def _close_deadline(self) -> float:
        return monotonic() + max(self.timeout, _MIN_CLOSE_TIMEOUT)

    async def _close(self) -> None:
        await self.background.finish(self._close_deadline())
        await self.session.close(monotonic() + _MIN_CLOSE_TIMEOUT)
        await self.calls.pool.close()
        with self._mutex:
            others = [caller for callers in self._slots.values() for caller in callers]
        for caller in self._local, *others:
            await caller.pool.close()
        self._closed.set()
