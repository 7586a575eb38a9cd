"""A circuit breaker for each shard, which tells loads when to go without Larder.

A call that fails, is late or is cancelled only raises a suspicion, because its deadline may be too
short for a healthy cluster. The verdict comes from probes, which have a timeout of their own. They
go on until the shard replies, so no call has to try whether it is back.

A slow link is silent for a while too. So silence proves nothing until the shard is away, and a
second probe waits that long for its reply.
"""

import logging
import math
import threading
from asyncio import CancelledError
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, TypeVar

from ._calls import Caller
from ._connection import Connection
from ._placement import Placement
from ._status import is_busy, is_node_failure
from ._values import MAX_SECONDS
from .errors import LarderError, Unavailable
from .v1 import cache_pb2 as pb

T = TypeVar("T")

_log = logging.getLogger("larder")

# Seconds without a reply after which a shard is away. A failover takes less.
AWAY = 3.0
_PROBE_TIMEOUT = 1.0
# The least seconds between two probes of a shard.
_PROBE_PAUSE = 0.25
# A probe proves nothing if it has queued behind a burst of calls, or if this process has stalled
# for this many seconds. Only some are excused, because a process that is always busy needs a
# verdict too.
_STALL, _MAX_EXCUSES = 0.2, 3


@dataclass(eq=False)
class Outage:
    """A suspicion against the shard of a key. Which shard that is may become known only later."""

    keyspace: str
    key: bytes
    since: float
    # Set once the outage is proven, or over.
    probed: Any
    # Set once the shard is away, or the outage is over.
    decided: Any
    # Of the latest probe.
    error: LarderError | None = None
    # Whether the shard is away, or a probe has failed by more than silence.
    is_proven: bool = False
    is_away: bool = False
    is_over: bool = False
    # When this process was last seen to run, and when its last stall ended.
    seen_at: float = field(default_factory=monotonic)
    stalled_at: float = -math.inf

    def see_process(self) -> None:
        if (now := monotonic()) - self.seen_at > _STALL:
            self.stalled_at = now
        self.seen_at = now


class Breaker:
    def __init__(self, caller: Caller, placement: Placement) -> None:
        self._caller, self._runtime, self._placement = caller, caller.runtime, placement
        self._mutex = threading.Lock()
        # Calls read it without the mutex.
        self._outages: tuple[Outage, ...] = ()
        # By shard: the latest check, and the end of the latest outage.
        self._checked_at: dict[int, float] = {}
        self._acquitted_at: dict[int, float] = {}

    def outage(self, keyspace: str, key: bytes) -> Outage | None:
        shard_of = self._placement.shard_of
        for outage in self._outages:
            if shard_of(outage.keyspace, outage.key) == shard_of(keyspace, key):
                return outage
        return None

    def replied(self, keyspace: str, key: bytes) -> None:
        """Any reply acquits a shard, because the probes of a busy client may be late too."""
        if outage := self.outage(keyspace, key):
            self._end(outage)

    def check(self, keyspace: str, key: bytes) -> None:
        """Probes the shard of a call that waits for another client, and so hears nothing."""
        shard, now = self._placement.shard_of(keyspace, key), monotonic()
        if now - self._checked_at.get(shard, -math.inf) > _PROBE_PAUSE:
            self._checked_at[shard] = now
            self._suspect(keyspace, key, now)

    async def read(
        self, keyspace: str, key: bytes, read: Callable[[float], Awaitable[T]], limit: float
    ) -> T | None:
        """Calls `read` with a deadline. None if the caller should load without Larder.

        That is so if the shard is away, or if it is known to fail when the time is up. `limit` is
        the caller's own deadline, and may be infinite.
        """
        begun, timeout = monotonic(), self._caller.settings.timeout
        patience, failure = min(limit, begun + timeout), None
        if (outage := self.outage(keyspace, key)) is None or outage.error is None:
            if (pool := self._caller.pool).ready is None and pool.last_ready:
                # The read waits for a new connection, but the shard may reply on the old one.
                self._suspect(keyspace, key, begun)
            late = begun + AWAY - _PROBE_TIMEOUT
            is_away = partial(self._judge, keyspace, key, begun)
            try:
                return await self._runtime.unless(read, patience, late, is_away)
            except Unavailable as error:
                failure, outage = error, self._suspect(keyspace, key, begun)
            except CancelledError:
                self._suspect(keyspace, key, begun)
                raise
        if not outage.is_away:
            await self._runtime.wait(outage.decided, patience - monotonic())
        # No deadline, however short, makes a node refuse a connection.
        is_refused = self._caller.pool.is_refused
        if not (is_refused or outage.is_proven):
            await self._runtime.wait(outage.probed, min(limit - monotonic(), MAX_SECONDS))
        if outage.is_over:
            return await read(min(limit, monotonic() + timeout))
        if (cause := failure or outage.error) and not (is_refused or outage.is_proven):
            raise type(cause)(*cause.args)
        return None

    async def _judge(self, keyspace: str, key: bytes, since: float) -> bool:
        """Whether the shard of a late call is away."""
        outage = self._suspect(keyspace, key, since)
        await self._runtime.wait(outage.decided, MAX_SECONDS)
        return outage.is_away

    def _suspect(self, keyspace: str, key: bytes, since: float) -> Outage:
        with self._mutex:
            if outage := self.outage(keyspace, key):
                return outage
            since = max(since, self._acquitted_at.get(self._placement.shard_of(keyspace, key), 0))
            outage = Outage(keyspace, key, since, self._runtime.Event(), self._runtime.Event())
            self._outages += (outage,)
        self._runtime.spawn(partial(self._probe, outage), traced=False)
        return outage

    async def _probe(self, outage: Outage) -> None:
        # Unlike a Get, a count transfers no value.
        request = pb.LookRequest(key=outage.key, keyspace=outage.keyspace, count_only=True)
        request.type, request.part.places.last = pb.ELEMENTS_TYPE_LIST, -1
        self._runtime.spawn(partial(self._notice_stalls, outage), traced=False)
        self._runtime.spawn(partial(self._probe_patiently, outage, request), traced=False)
        # Only the time in which this process could have heard a reply counts.
        since, excuses = outage.since, 0
        if monotonic() - since > AWAY - _PROBE_TIMEOUT + _STALL:
            since = monotonic()
        try:
            while not outage.is_over:
                outage.see_process()
                begun = monotonic()
                try:
                    await self._caller.call("Look", request, begun + _PROBE_TIMEOUT)
                    return
                except Unavailable as error:
                    outage.see_process()
                    is_crowded = any(map(Connection.is_crowded, self._caller.pool.connections()))
                    if (is_crowded or outage.stalled_at > begun) and excuses < _MAX_EXCUSES:
                        since, excuses = since + monotonic() - begun, excuses + 1
                    else:
                        self._failed(outage, error, since)
                except LarderError:
                    return  # WRONG_TYPE is as good as any reply.
                await self._runtime.sleep(max(begun + _PROBE_PAUSE - monotonic(), 0))
        finally:
            self._end(outage)

    async def _probe_patiently(self, outage: Outage, request: pb.LookRequest) -> None:
        """Also asks a connection that the pool has left, because a new one takes round trips."""
        await self._runtime.wait(outage.decided, _PROBE_PAUSE)
        while not outage.is_over:
            if (link := self._caller.pool.last_ready) and not link.is_closed:
                error = await link.ask(link.methods["Look"], request, AWAY, link.metadata)
                if not (error and (is_node_failure(error) or is_busy(error))):
                    self._end(outage)
                    return
            await self._runtime.sleep(_PROBE_PAUSE)

    async def _notice_stalls(self, outage: Outage) -> None:
        while not outage.decided.is_set():
            await self._runtime.sleep(_STALL / 4)
            outage.see_process()

    def _failed(self, outage: Outage, error: LarderError, since: float) -> None:
        outage.error = error
        is_long = monotonic() - since >= AWAY
        is_silence = error.reason in ("UNREACHABLE", "DEADLINE_EXCEEDED")
        if is_long or not is_silence or self._caller.pool.is_refused:
            outage.is_proven = True
            outage.probed.set()
        if is_long and not (outage.is_away or outage.is_over):
            outage.is_away = True
            outage.decided.set()
            _log.warning("the shard of %r is away, so fail_open skips it: %s", outage.key, error)

    def _end(self, outage: Outage) -> None:
        with self._mutex:
            self._outages = tuple(one for one in self._outages if one is not outage)
            if not outage.is_over:
                shard = self._placement.shard_of(outage.keyspace, outage.key)
                self._acquitted_at[shard] = monotonic()
            was_away, outage.is_away, outage.is_over = outage.is_away, False, True
        outage.probed.set()
        outage.decided.set()
        if was_away:
            _log.info("the shard of %r is no longer skipped", outage.key)
