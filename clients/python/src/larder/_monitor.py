"""Finds nodes that have stopped replying, and ends the attempts that are stuck there.

An attempt gets the whole deadline of its call, so that a large value can cross a slow link. While a
call is late, the monitor probes its connection. If the probe fails, new calls use another one.

The old connection is closed once its calls make no progress, and their callers retry. grpcio does
not show the bytes in transit, so the monitor infers progress. A request gets time by its size. A
read is sent once more on the new connection: if that copy is slow too, the response is large.
"""

import weakref
from collections.abc import Sequence
from functools import partial
from time import monotonic

from ._connection import CallInFlight, Connection
from ._pool import Pool
from ._status import BROKEN, broken, is_timeout

# All in seconds.
_TICK = 0.25
# A call of this age causes probes.
_LATE = 0.5
_PROBE_TIMEOUT = 1.0
# A call of this age moves to another node, even if its own node answers the probes.
_OVERDUE = 5.0
# The time without a reply after which the calls of a discarded connection are stuck.
_STUCK = 0.5
# The same for calls that wait: the reply may have a fill's lease, which no retry gets back.
_STUCK_WAITING = 2.0
_COPY_TIMEOUT = 0.5
# Bytes per second that a request is expected to upload at least.
_MIN_UPLOAD_RATE = 32 << 10

_READS = {"Get", "Look", "Batch", "Txn"}


def monitor(pool: Pool) -> None:
    """Monitors the pool until it is closed or garbage collected."""
    reference = weakref.ref(pool)

    def tick() -> bool:
        pool = reference()
        if pool is None or pool.is_closed:
            return False
        for connection in pool.connections():
            if not connection.is_monitored and _needs_attention(pool, connection):
                connection.is_monitored = True
                pool.runtime.spawn(partial(_attend, pool, connection), traced=False)
        return True

    pool.runtime.every(_TICK, tick)


def _needs_attention(pool: Pool, connection: Connection) -> bool:
    if connection.failure:
        return not (connection.streams or _is_kept(pool, connection))
    return connection is pool.ready and (connection.needs_probe or _age(connection) > _LATE)


def _is_kept(pool: Pool, connection: Connection) -> bool:
    """The breaker asks a failed connection until another one is ready, and awaits its reply."""
    is_asked = connection is pool.last_ready or any(connection.probes.copy().values())
    return is_asked and not connection.calls


def _age(connection: Connection) -> float:
    """Of the oldest call. A repeated call ages more slowly, so that a slow one ends at last."""
    calls, now = list(connection.calls.values()), monotonic()
    return max(((now - sent_at) / (1 + retries) for _, _, sent_at, retries in calls), default=0)


async def _attend(pool: Pool, connection: Connection) -> None:
    try:
        if connection.failure:
            await _drain(pool, connection)
            if not _is_kept(pool, connection):
                await pool.close_connection(connection)
        elif _age(connection) > _OVERDUE and not (pool.purpose.waits or connection.is_crowded()):
            pool.discard(connection, broken(f"{connection.endpoint} has not finished a call"))
        else:
            connection.has_replied = False
            failure = await connection.probe(_PROBE_TIMEOUT)
            # A probe queues too, and any reply shows as much as its own.
            if failure and not (is_timeout(failure) and connection.has_replied):
                pool.discard(connection, failure)
    finally:
        connection.is_monitored = False


async def _drain(pool: Pool, connection: Connection) -> None:
    """Returns when the connection has no calls, or only stuck ones."""
    count, quiet_since = 0, 0.0
    patience = _STUCK_WAITING if pool.purpose.waits else _STUCK
    while calls := list(connection.calls.values()):
        if len(calls) != count:
            count, quiet_since = len(calls), monotonic()
        elif monotonic() - quiet_since > _time_needed(calls, patience):
            reads = [] if pool.purpose.waits else list(filter(_is_read, calls))
            if not reads or pool.is_closed:
                return
            if (replacement := pool.connection()) is pool.ready:
                if await _are_quick(pool, replacement, reads):
                    return
                # Each copy takes bandwidth from the transfer.
                patience, quiet_since = patience * 4, monotonic()
        await pool.runtime.sleep(_TICK)


def _time_needed(calls: Sequence[CallInFlight], patience: float) -> float:
    size: int = sum(request.ByteSize() for _, request, _, _ in calls)
    retries = min(max(retries for _, _, _, retries in calls), 16)
    return patience * (1 << retries) + size / _MIN_UPLOAD_RATE


def _is_read(call: CallInFlight) -> bool:
    method, request, _, _ = call
    return method in _READS and not (hasattr(request, "session") and request.HasField("session"))


async def _are_quick(pool: Pool, connection: Connection, reads: Sequence[CallInFlight]) -> bool:
    for method, request, _, _ in reads:
        try:
            stub = connection.methods[method]
            await pool.runtime.call(stub, request, _COPY_TIMEOUT, connection.metadata)
        except Exception as cause:
            error = connection.translate(cause)
            if error and error.reason == BROKEN:
                return False
    return True
