"""A distributed lock whose lease is renewed in the background.

The first call only joins the queue, so the client knows its token before it waits. With the token,
the client keeps its place at any node, and leaves the queue when it gives up.

The lease is counted from before the call that renewed it. So it ends here no later than in the
cluster, unless the process or its host is suspended.
"""

import math
from contextlib import suppress
from time import monotonic
from typing import Any, Self

from ._cluster import Cluster
from ._session import CLEANUP_TIMEOUT
from .errors import LarderError, LockHeld, LockLost, OutcomeUnknown, Unavailable
from .operations import Compare, milliseconds
from .v1 import cache_pb2 as pb
from .v1 import lock_pb2

# A lease is renewed this many times within its TTL.
_RENEWALS = 3
# Seconds before a failed call is repeated.
_PAUSE = 0.05


class Lock:
    """A lock for one holder. `async with` acquires and releases it. It is not reentrant."""

    def __init__(
        self, cluster: Cluster, keyspace: str, name: bytes, ttl: float, wait: float
    ) -> None:
        self._cluster, self._name, self._ttl, self._wait = cluster, name, ttl, wait
        self._address: dict[str, Any] = {"name": name, "keyspace": keyspace}
        self._token = 0
        self._held_until = -math.inf
        self._in_use = False
        # Set when the lock is released or lost.
        self._ended = cluster.runtime.Event()

    @property
    def token(self) -> int:
        """The fencing token, which is higher than those of all earlier holders."""
        return self._token

    @property
    def held(self) -> bool:
        """Whether the lease certainly lasts at this moment."""
        return not self._ended.is_set() and monotonic() < self._held_until

    def is_mine(self) -> Compare:
        """The condition that this holder has the lock, for a transaction in the same keyspace."""
        return Compare(pb.Compare(key=self._name, lock_token=self._token))

    async def acquire(self) -> None:
        """Waits for the lock. Raises `LockHeld` if another client holds it for the whole wait."""
        if self._in_use:
            raise RuntimeError("this Lock is in use; call lock() for each holder")
        self._in_use, self._token = True, 0
        try:
            self._held_until = await self._queue(monotonic() + self._wait)
        except BaseException as error:
            self._in_use = False
            if self._token and not isinstance(error, GeneratorExit):
                await self._leave(self._token)
            raise
        self._ended = ended = self._cluster.runtime.Event()
        self._cluster.releases.add(self.release)
        self._cluster.runtime.spawn(lambda: self._renew(ended))

    async def release(self) -> None:
        """Raises `LockLost` if the lease may have ended before.

        If no node is reachable, the lock is free after its TTL.
        """
        if self.release not in self._cluster.releases:
            return
        self._cluster.releases.discard(self.release)
        was_held = self.held
        self._ended.set()
        try:
            request = lock_pb2.UnlockRequest(token=self._token, **self._address)
            await self._cluster.write("Unlock", request)
        except LarderError as error:
            was_held = was_held and error.reason != "NOT_HELD"
        finally:
            self._in_use = False
        # Also if the lease has lasted: the holder may have stopped its work halfway.
        if not was_held:
            raise LockLost(
                f"the lock {self._name!r} was lost, so another client may have held it; "
                "guard writes with is_mine() or the fencing token",
                "NOT_HELD",
                "FAILED_PRECONDITION",
            )

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is released or may be lost. False after `timeout` seconds."""
        end = math.inf if timeout is None else monotonic() + timeout
        while self.held and monotonic() < end:
            await self._cluster.runtime.wait(self._ended, min(end, self._held_until) - monotonic())
        return not self.held

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            await self.release()
        except LockLost:
            # The block's own exception says more.
            if error is None:
                raise

    async def _queue(self, end: float) -> float:
        """Returns the time until which the lock is certainly held."""
        while True:
            begun = monotonic()
            try:
                response = await self._ask(max(end - begun, 0))
            except (Unavailable, OutcomeUnknown):
                if monotonic() >= end:
                    raise
                await self._cluster.runtime.sleep(_PAUSE)
                continue
            except LarderError as error:
                if error.reason != "NOT_HELD":
                    raise
                self._token = 0  # The place in the queue has expired.
                continue
            self._token = response.token
            # After a slow call, too little of the lease is certain. The next call renews it.
            if response.held and monotonic() - begun < self._ttl / 2:
                return begun + self._ttl
            if not response.held and monotonic() >= end:
                raise LockHeld(
                    f"the lock {self._name!r} was not free within {self._wait:g} s; wait longer",
                    "HELD",
                    "FAILED_PRECONDITION",
                )

    async def _ask(self, wait: float) -> Any:
        cluster, ttl_ms = self._cluster, milliseconds(self._ttl)
        request = lock_pb2.LockRequest(ttl_ms=ttl_ms, token=self._token, **self._address)
        if self._token:
            longest = min(self._ttl / _RENEWALS, cluster.waiting.first_attempt / 2)
            request.wait_ms = milliseconds(min(wait, longest))
            return await cluster.waiting.call("Lock", request, cluster.deadline())
        request.wait_ms = 1 if wait else 0
        return await cluster.session.write(
            "Lock", request, cluster.deadline(), undo=lambda response: self._leave(response.token)
        )

    async def _leave(self, token: int) -> None:
        with suppress(LarderError):
            request = lock_pb2.UnlockRequest(token=token, **self._address)
            await self._cluster.calls.call("Unlock", request, monotonic() + CLEANUP_TIMEOUT)

    async def _renew(self, ended: Any) -> None:
        cluster, ttl = self._cluster, self._ttl
        request = lock_pb2.KeepAliveRequest(
            token=self._token, ttl_ms=milliseconds(ttl), **self._address
        )
        try:
            while True:
                due = self._held_until - ttl + ttl / _RENEWALS
                if await cluster.runtime.wait(ended, max(due - monotonic(), _PAUSE)):
                    return
                begun = monotonic()
                if not self.held:
                    return
                try:
                    await cluster.calls.call("KeepAlive", request, self._held_until)
                except LarderError as error:
                    if error.reason == "NOT_HELD":
                        return
                    continue
                # A loss is final, even if a late reply shows that the lease has lasted.
                if self.held and not ended.is_set():
                    self._held_until = begun + ttl
        finally:
            ended.set()
