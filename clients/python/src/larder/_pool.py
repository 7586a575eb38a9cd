"""The connection in use, and its replacement after a failure.

A gRPC target is one DNS name or a list of IP addresses, never a list of names. So each endpoint
gets a channel of its own, and the pool uses one endpoint at a time. Among the addresses of that
endpoint, gRPC balances the calls and skips nodes that are not ready.

A failed channel is replaced, even if there is only one endpoint: behind a Kubernetes Service, only
a new TCP connection reaches another pod. The old channel closes when its last call has ended.
"""

import json
import os
import threading
import weakref
from typing import Any

from ._runtime import Runtime
from ._settings import Settings
from .errors import LarderError
from .v1 import cache_pb2_grpc, lock_pb2_grpc

# A ping follows this much silence, and its reply may take as long.
_KEEPALIVE_MS = 3000
# Seconds for the first reply of a new connection. Each round without success adds as much.
_CONNECT_TIMEOUT = 1.0

_STUBS: list[Any] = [cache_pb2_grpc.CacheStub, lock_pb2_grpc.LocksStub]
_OPTIONS = [
    ("grpc.keepalive_time_ms", _KEEPALIVE_MS),
    ("grpc.keepalive_timeout_ms", _KEEPALIVE_MS),
    ("grpc.http2.ping_timeout_ms", _KEEPALIVE_MS),
    ("grpc.http2.max_pings_without_data", 0),
    # The largest response has four values of 64 MiB.
    ("grpc.max_receive_message_length", 272 << 20),
    # Otherwise gRPC shares one TCP connection between channels with the same target.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.service_config_disable_resolution", 1),
    # Otherwise `http_proxy` would get a token in plaintext, also one for this host.
    ("grpc.enable_http_proxy", 0),
]


class Connection:
    def __init__(self, settings: Settings, runtime: Runtime, endpoint: str, health: bool) -> None:
        config: dict[str, Any] = {"loadBalancingConfig": [{"round_robin": {}}]}
        if health:
            config["healthCheckConfig"] = {"serviceName": ""}
        target = f"dns:///{endpoint}"
        options = [*_OPTIONS, ("grpc.service_config", json.dumps(config))]
        self.endpoint, self.token = endpoint, settings.token()
        if tls := settings.tls():
            options.append(("grpc.ssl_target_name_override", settings.tls_name))
            self.channel = runtime.channels.secure_channel(target, tls, options)
        else:
            self.channel = runtime.channels.insecure_channel(target, options)
        self.metadata: tuple[tuple[str, str], ...] = (("larder-large-values", "1"),)
        if self.token:
            self.metadata += (("authorization", f"Bearer {self.token}"),)
        self.methods: dict[str, Any] = {}
        for stub in _STUBS:
            self.methods |= vars(stub(self.channel))
        self.check_health = self.channel.unary_unary("/grpc.health.v1.Health/Check")
        self.finalizer = weakref.finalize(self, runtime.closer(self.channel))


class Pool:
    def __init__(self, settings: Settings, runtime: Runtime, health: bool = True) -> None:
        self._settings, self._runtime, self._health = settings, runtime, health
        self._mutex = threading.Lock()
        self._current: Connection | None = None
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._index = 0
        self._unreached = 0  # consecutive connections without a reply
        self._process: int | None = None
        self._closed = False
        # The current connection, once its node has replied. Calls read it without the mutex.
        self.ready: Connection | None = None
        _POOLS.add(self)

    def connection(self) -> Connection:
        if self._process not in (None, os.getpid()):
            # The child would repeat its parent's sequence numbers, and lose writes.
            raise LarderError(
                "the client was used before a fork; connect in each process", "FORKED"
            )
        with self._mutex:
            if self._closed:
                raise LarderError("the client is closed; connect again", "CLOSED")
            if self._current is None:
                endpoint = self._settings.endpoints[self._index]
                self._current = Connection(self._settings, self._runtime, endpoint, self._health)
                self._open.add(self._current)
                self._process = os.getpid()
            return self._current

    def has_replied(self, connection: Connection) -> None:
        with self._mutex:
            if self._current is connection:
                self.ready, self._unreached = connection, 0

    def connect_timeout(self) -> float:
        return _CONNECT_TIMEOUT * (1 + self._unreached // len(self._settings.endpoints))

    def discard(self, connection: Connection) -> None:
        """Moves on to the next endpoint, unless another call has done so."""
        with self._mutex:
            if self._current is connection:
                self._unreached += self.ready is None
                self._current = self.ready = None
                self._index = (self._index + 1) % len(self._settings.endpoints)

    async def close(self) -> None:
        with self._mutex:
            self._closed, connections = True, list(self._open)
            self._current = self.ready = None
        for connection in connections:
            if connection.finalizer.detach():
                await self._runtime.close(connection.channel)


def _after_fork() -> None:
    """Sends the child's calls through `Pool.connection`, which refuses them."""
    for pool in _POOLS:
        pool.ready = None


_POOLS: weakref.WeakSet[Pool] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
