"""Exactly-once writes: a session and the sequence numbers of its writes.

Invariants:
1. A sequence number belongs to one write, and all attempts of that write carry it.
2. The lowest unacknowledged and the highest used number are less than `_WINDOW` apart.
3. A write moves to a new session only if no attempt may have been applied. `Caller` reports
   SESSION_EXPIRED only in that case, and an unknown outcome otherwise.

An abandoned write counts as acknowledged. So a later write fences it off: by then it was applied,
or it never will be.
"""

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any

from ._background import Background
from ._calls import Caller
from ._values import milliseconds
from .errors import LarderError, OutcomeUnknown, Unavailable
from .v1 import cache_pb2 as pb

# The limit `session_outcomes`.
_WINDOW = 256

# Undoes the write that has this sequence number, if it was applied. It also gets a deadline.
Undo = Callable[[pb.Session, float], Awaitable[None]]


@dataclass
class _Numbers:
    session: int = field(repr=False)
    used_at: float
    next: int = 1
    # In ascending order.
    unacknowledged: dict[int, None] = field(default_factory=dict)


class Session:
    """Opens with the first write."""

    def __init__(self, caller: Caller, background: Background) -> None:
        self._caller, self._runtime, self._background = caller, caller.runtime, background
        self._numbers: _Numbers | None = None
        self._mutex = threading.Lock()
        # Only the writer that holds the turnstile opens the session or waits for the window.
        self._turnstile = self._runtime.Mutex()
        self._acknowledged = self._runtime.Event()

    async def write(
        self, method: str, request: Any, deadline: float, undo: Undo | None = None
    ) -> Any:
        """Applies a write once. If the caller gets no outcome, `undo` runs in the background."""
        while True:
            numbers, has_outcome = await self._number(request.session, deadline), False
            try:
                response = await self._caller.call(method, request, deadline, writes=True)
                has_outcome = True
                return response
            except LarderError as error:
                has_outcome = not isinstance(error, Unavailable | OutcomeUnknown)
                if error.reason != "SESSION_EXPIRED":
                    raise
                with self._mutex:
                    if self._numbers is numbers:
                        self._numbers = None
            finally:
                if has_outcome or undo is None:
                    self._acknowledge(numbers, request.session)
                else:
                    job = partial(self._undo, undo, numbers, request.session)
                    self._background.start(f"undo an abandoned {method}", job)

    async def _undo(self, undo: Undo, numbers: _Numbers, of: pb.Session, deadline: float) -> None:
        try:
            await undo(of, deadline)
        finally:
            self._acknowledge(numbers, of)

    def _acknowledge(self, numbers: _Numbers, session: pb.Session) -> None:
        with self._mutex:
            numbers.unacknowledged.pop(session.sequence, None)
        self._acknowledged.set()

    async def _number(self, session: pb.Session, deadline: float) -> _Numbers:
        """Puts the next sequence number into `session`."""
        if await self._runtime.acquire(self._turnstile, deadline - monotonic()):
            try:
                while monotonic() < deadline:
                    numbers = await self._open(deadline)
                    self._acknowledged.clear()
                    if self._take(numbers, session):
                        return numbers
                    await self._runtime.wait(self._acknowledged, deadline - monotonic())
            finally:
                self._turnstile.release()
        message = "the deadline passed before the write was sent; nothing was applied"
        raise Unavailable(message, "DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED")

    async def _open(self, deadline: float) -> _Numbers:
        numbers, idle = self._numbers, self._caller.settings.session_idle
        # In a session that may have expired, one broken connection makes the outcome unknown.
        if numbers is None or monotonic() - numbers.used_at > idle * 0.9:
            request = pb.OpenSessionRequest(idle_ms=milliseconds(idle))
            response = await self._caller.call("OpenSession", request, deadline)
            numbers = self._numbers = _Numbers(response.session, monotonic())
        return numbers

    def _take(self, numbers: _Numbers, session: pb.Session) -> bool:
        with self._mutex:
            first = next(iter(numbers.unacknowledged), numbers.next)
            if numbers.next - first >= _WINDOW:
                return False
            session.session, session.sequence = numbers.session, numbers.next
            session.first_unacknowledged = first
            numbers.unacknowledged[numbers.next] = None
            numbers.next += 1
            numbers.used_at = monotonic()
            return True

    async def close(self, deadline: float) -> None:
        numbers, self._numbers = self._numbers, None
        if numbers:
            with suppress(LarderError):
                request = pb.CloseSessionRequest(session=numbers.session)
                await self._caller.call("CloseSession", request, deadline)
