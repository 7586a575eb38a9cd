"""A distributed lock whose lease is renewed in the background.

The first call only joins the queue, so the client knows its token before it waits. With the token,
the client keeps its place at any node, and leaves the queue when it gives up.

The lease is counted from before the call that renewed it. So it ends here no later than in the
cluster, unless the process or its host is suspended.
"""

import asyncio
import logging
import math
import threading
from contextlib import suppress
from time import monotonic
from typing import Any, Literal, Self

from ._binding import Binding
from ._cluster import Cluster
from ._deadline import explicit_deadline
from ._runtime import Asyncio
from ._status import closed
from ._values import Duration, milliseconds, seconds
from .errors import LarderError, LockHeld, LockLost, OutcomeUnknown, Unavailable
from .operations import Compare
from .v1 import cache_pb2 as pb
from .v1 import lock_pb2

_log = logging.getLogger("larder")

# A lease is renewed this many times within its TTL.
_RENEWALS = 3
# Seconds before a failed call is repeated.
_PAUSE = 0.05
# The most seconds that one call waits in the queue.
_LONGEST_WAIT = 2.5
# The most seconds before a deadline at which a wait ends, so that the last reply arrives in time.
_REPLY_MARGIN = 0.5
# No lock has this token.
_NO_TOKEN = 2**63 - 1


class Lock:
    """`async with` acquires and releases the lock. It is not reentrant.

    Tasks may share the object: each has a lease of its own. Any other task sees the latest holder.
    """

    def __init__(
        self, binding: Binding, keyspace: str, name: bytes, ttl: float, wait: float
    ) -> None:
        self._binding, self._keyspace, self._name = binding, keyspace, name
        self._ttl, self._wait = ttl, wait
        # The leases that are acquired and not released, by task or thread. The latest is last.
        self._holders: dict[object, _Lease] = {}
        # Of the latest `acquire`.
        self._latest: _Lease | None = None

    def _holder(self) -> tuple[object, "_Lease"] | None:
        """The caller's own lease, or else that of the latest holder."""
        holders = list(self._holders.items())
        own = (one for one in holders if one[0] == _owner(one[1].cluster))
        return next(own, holders[-1] if holders else None)

    @property
    def _lease(self) -> "_Lease | None":
        lease = holder[1] if (holder := self._holder()) else self._latest
        return None if lease is None or lease.cluster.is_inherited else lease

    @property
    def token(self) -> int:
        """The fencing token, which is higher than those of all earlier holders."""
        return lease.token if (lease := self._lease) else 0

    @property
    def held(self) -> bool:
        """Whether the lease certainly lasts at this moment."""
        return (lease := self._lease) is not None and lease.is_held()

    def is_mine(self) -> Compare:
        """The condition that this holder has the lock, for a transaction in the same keyspace."""
        token = self.token or _NO_TOKEN
        return Compare(pb.Compare(key=self._name, lock_token=token), self._keyspace)

    async def acquire(self) -> Literal[True]:
        """Waits for the lock. Raises `LockHeld` if another client holds it for the whole wait."""
        cluster = self._binding.cluster()
        if (own := self._holders.get(owner := _owner(cluster))) and own.cluster is cluster:
            raise RuntimeError("this Lock is in use by its caller, and is not reentrant")
        self._latest = lease = _Lease(cluster, self._keyspace, self._name, self._ttl)
        try:
            await lease.acquire(self._wait)
            self._holders[owner] = self._latest = lease
        except BaseException as error:
            lease.give_up()
            if isinstance(error, LockHeld):
                await lease.wait_freed()
            raise
        return True

    async def release(self) -> None:
        """Raises `LockLost` if the lease may have ended before.

        If no node is reachable, the lock is free after its TTL.
        """
        await self._release(waits=True)

    async def _release(self, waits: bool) -> None:
        if (holder := self._holder()) is None or not (lease := self._holders.pop(holder[0], None)):
            return
        was_held = lease.is_held()
        if not lease.cluster.is_inherited:
            lease.give_up()
            if waits:
                await lease.wait_freed()
        # Also if the lease has lasted: the holder may have stopped its work halfway.
        if not was_held or lease.had_ended:
            raise LockLost(
                f"the lock {self._name!r} was lost, so another client may have held it; "
                "guard writes with is_mine() or the fencing token",
                "NOT_HELD",
                "FAILED_PRECONDITION",
            )

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is released or may be lost. False after `timeout` seconds."""
        end = math.inf if timeout is None else monotonic() + seconds(timeout)
        end = min(end, explicit_deadline() or end)
        while (lease := self._lease) and lease.is_held() and monotonic() < end:
            await lease.cluster.runtime.wait(lease.ended, min(end, lease.held_until) - monotonic())
        return not self.held

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            # A cancelled block returns at once.
            await self._release(waits=error is None or isinstance(error, Exception))
        except LockLost:
            # The block's own exception says more.
            if error is None:
                raise


def _owner(cluster: Cluster) -> object:
    """The caller's task, or its thread or greenlet."""
    if isinstance(cluster.runtime, Asyncio):
        with suppress(RuntimeError):
            return asyncio.current_task()
    return threading.get_ident()


class _Lease:
    """One place in the queue of a lock, from joining it until the release."""

    def __init__(self, cluster: Cluster, keyspace: str, name: bytes, ttl: float) -> None:
        self.cluster, self._name, self._ttl = cluster, name, ttl
        self._address: dict[str, Any] = {"name": name, "keyspace": keyspace}
        self.token = 0
        self.held_until = -math.inf
        # Set when the lock is released or lost.
        self.ended = cluster.runtime.Event()
        # Whether the release has found the lease ended.
        self.had_ended = False
        self._mutex = threading.Lock()
        self._freed: Any = None

    def is_held(self) -> bool:
        has_ended = self.cluster.is_inherited or self.ended.is_set()
        return not has_ended and monotonic() < self.held_until

    async def acquire(self, wait: float) -> None:
        self.cluster.leases.add(self.give_up)
        if deadline := explicit_deadline():
            left = max(deadline - monotonic(), 0)
            wait = min(wait, left - min(left / 3, _REPLY_MARGIN))
        end = monotonic() + wait
        while not self.ended.is_set():
            begun = monotonic()
            try:
                response = await (self._wait(end - begun) if self.token else self._join(wait > 0))
            except (Unavailable, OutcomeUnknown):
                if monotonic() >= end:
                    raise
                await self.cluster.runtime.wait(self.ended, _PAUSE)
                continue
            except LarderError as error:
                if error.reason != "NOT_HELD":
                    raise
                self.token = 0  # The place in the queue has expired.
                continue
            self.token = response.token
            # After a slow call, too little of the lease is certain. The next call renews it.
            if response.held and monotonic() - begun < self._ttl / 2 and not self.ended.is_set():
                self.held_until = begun + self._ttl
                self.cluster.runtime.spawn(self._renew)
                return
            if not response.held and monotonic() >= end:
                raise LockHeld(
                    f"the lock {self._name!r} was not free within {wait:.3g} s; wait longer",
                    "HELD",
                    "FAILED_PRECONDITION",
                )
        raise closed()

    def _request(self, token: int, wait_ms: int) -> lock_pb2.LockRequest:
        ttl_ms = milliseconds(self._ttl)
        return lock_pb2.LockRequest(ttl_ms=ttl_ms, token=token, wait_ms=wait_ms, **self._address)

    async def _join(self, queues: bool) -> Any:
        cluster, request = self.cluster, self._request(0, int(queues))
        # If the client is closed meanwhile, it must stay connected until it has freed the lock.
        with cluster.background.expecting():
            deadline = cluster.deadline()
            response = await cluster.write("Lock", request, deadline, self._undo_join)
            self.token = response.token
            if self.ended.is_set():
                self.give_up()
            return response

    async def _undo_join(self, session: pb.Session, deadline: float) -> None:
        """A request with the join's sequence number gets the join's token, if it was applied.

        Otherwise this request takes no lock, and uses up the number.
        """
        request = self._request(_NO_TOKEN, 0)
        request.session.CopyFrom(session)
        try:
            token = (await self.cluster.calls.call("Lock", request, deadline)).token
            unlock = lock_pb2.UnlockRequest(token=token, **self._address)
            await self.cluster.calls.call("Unlock", unlock, deadline)
        except LarderError as error:
            if error.reason not in ("HELD", "NOT_HELD"):
                raise

    async def _wait(self, left: float) -> Any:
        cluster = self.cluster
        wait = max(min(left, self._ttl / _RENEWALS, _LONGEST_WAIT, cluster.timeout / 2), 0)
        request = self._request(self.token, milliseconds(wait))
        deadline = explicit_deadline() or cluster.deadline() + wait
        return await cluster.call_waiting("Lock", request, deadline)

    async def _renew(self) -> None:
        cluster, ttl = self.cluster, self._ttl
        request = lock_pb2.KeepAliveRequest(
            token=self.token, ttl_ms=milliseconds(ttl), **self._address
        )
        cause: object = "it was not renewed in time"
        try:
            while True:
                due = self.held_until - ttl + ttl / _RENEWALS
                if await cluster.runtime.wait(self.ended, max(due - monotonic(), _PAUSE)):
                    return
                begun = monotonic()
                if not self.is_held():
                    break
                try:
                    # Half of the time is saved for another node.
                    await cluster.calls.call("KeepAlive", request, (begun + self.held_until) / 2)
                except LarderError as error:
                    cause = error
                    if error.reason == "NOT_HELD":
                        break
                    continue
                # A loss is final, even if a late reply shows that the lease has lasted.
                if self.is_held():
                    self.held_until = begun + ttl
            if not self.ended.is_set():
                _log.warning("lost the lock %r: %s", self._name, cause)
        finally:
            self.ended.set()

    def give_up(self) -> None:
        """Tells the holder first, and then frees the lock or the place in the background."""
        self.ended.set()
        self.cluster.leases.discard(self.give_up)
        with self._mutex:
            if self.token and self._freed is None:
                what = f"release the lock {self._name!r}, which is free after its TTL"
                self._freed = self.cluster.background.start(what, self._unlock)

    async def _unlock(self, deadline: float) -> None:
        try:
            request = lock_pb2.UnlockRequest(token=self.token, **self._address)
            await self.cluster.write("Unlock", request, deadline)
        except LarderError as error:
            if error.reason != "NOT_HELD":
                raise
            self.had_ended = True

    async def wait_freed(self) -> None:
        if self._freed is not None:
            await self.cluster.runtime.wait(self._freed, self.cluster.deadline() - monotonic())
