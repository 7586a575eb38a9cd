"""The connection in use, and its replacement after a failure.

A gRPC target is one DNS name or a list of IP addresses, never a list of names. So each endpoint
gets a channel of its own, and the pool uses one endpoint at a time. Among the addresses of that
endpoint, gRPC balances the calls and skips nodes that are not ready.

A failed channel is replaced, even if there is only one endpoint: behind a Kubernetes Service, only
a new TCP connection reaches another pod. Connections are opened in the background, so a failover
does not depend on the deadline of any call. As in Happy Eyeballs (RFC 8305), a slow endpoint keeps
its chance while the next one is tried, and the first reply wins.
"""

import logging
import threading
from functools import partial
from time import monotonic

from . import _descriptors, _fork
from ._connection import Connection, Purpose
from ._runtime import Runtime
from ._settings import Settings
from ._status import broken, closed, is_timeout
from .errors import LarderError

_log = logging.getLogger("larder")

# Seconds without a reply, after which the next endpoint is tried too.
CONNECT_STAGGER = 0.5
# Seconds for the first reply of a new connection.
_CONNECT_TIMEOUT = 10.0
# The least seconds between two new connections, however many calls fail.
_CONNECT_INTERVAL = 0.02
# Seconds for which calls may be abandoned without a success between them.
_MAX_FAILING = 0.3


class Pool:
    def __init__(self, settings: Settings, runtime: Runtime, purpose: Purpose) -> None:
        self._settings, self.runtime, self.purpose = settings, runtime, purpose
        self._mutex = threading.Lock()
        self._latest: Connection | None = None
        self._open: set[Connection] = set()
        self.is_closed = False
        # With several shards, only probes tell a failed node from a failed shard behind it.
        self.is_sharded = False
        # Whether the latest attempt to connect has failed by an error, and not by its timeout.
        self.is_refused = False
        # The connection in use, whose node has replied. Calls read it without the mutex.
        self.ready: Connection | None = None
        # The connection that was ready last. Its link may only be slow.
        self.last_ready: Connection | None = None

    def connections(self) -> list[Connection]:
        return list(self._open)

    def connection(self) -> Connection:
        """The ready connection, or else the latest candidate."""
        with self._mutex:
            if self.is_closed:
                raise closed()
            if self.ready:
                return self.ready
            index = 0
            if latest := self._latest:
                pause = _CONNECT_INTERVAL if latest.failure else CONNECT_STAGGER
                if monotonic() < latest.opened_at + pause:
                    return latest
                index = (latest.index + 1) % len(self._settings.endpoints)
            self._latest = new = Connection(self._settings, self.runtime, index, self.purpose)
            self._open.add(new)
            _fork.CONNECTIONS.add(new)
        self.runtime.spawn(partial(self._establish, new), traced=False, essential=True)
        return new

    async def _establish(self, connection: Connection) -> None:
        failure = await connection.probe(_CONNECT_TIMEOUT)
        _descriptors.connected()
        settled = [connection]
        with self._mutex:
            if connection.failure is None:
                self.is_refused = failure is not None and not is_timeout(failure)
            connection.failure = connection.failure or failure
            if connection.failure is None:
                self.ready = self.last_ready = self._latest = connection
                settled = self.connections()
                for other in settled:
                    if other is not connection and other.failure is None:
                        other.failure = broken(f"{other.endpoint} has not replied")
        _log.debug("connecting to %s: %s", connection.endpoint, connection.failure or "ready")
        for other in settled:
            other.settled.set()

    def discard(self, connection: Connection, failure: LarderError) -> None:
        """Moves on to the next endpoint. The calls in flight continue."""
        with self._mutex:
            if self.ready is not connection:
                return
            self.ready, connection.failure = None, failure
        _log.info("failing over from %s: %s", connection.endpoint, failure)

    def abandoned(self, connection: Connection, sent_at: float) -> None:
        """Notes a call that timed out or was cancelled. One short call says little of its node."""
        connection.needs_probe = True
        if not (self.purpose.waits or self.is_sharded or connection.is_crowded()):
            connection.failing_since = connection.failing_since or sent_at
            if monotonic() - connection.failing_since > _MAX_FAILING:
                self.discard(connection, broken(f"{connection.endpoint} does not reply in time"))

    async def close_connection(self, connection: Connection) -> None:
        await connection.close()
        self._open.discard(connection)

    async def close(self) -> None:
        with self._mutex:
            self.is_closed, self.ready, self.last_ready, self._latest = True, None, None, None
            for connection in self.connections():
                connection.failure = closed()
        for connection in self.connections():
            await self.close_connection(connection)
