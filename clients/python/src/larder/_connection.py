"""One channel to one endpoint, with the calls that are in flight on it."""

import inspect
import json
import weakref
from dataclasses import dataclass
from time import monotonic
from typing import Any

import grpc

from ._runtime import Runtime
from ._settings import Settings
from ._status import broken, from_rpc, is_node_failure
from .errors import LarderError
from .v1 import cache_pb2_grpc, lock_pb2_grpc, shard_pb2_grpc

_STUBS: list[Any] = [cache_pb2_grpc.CacheStub, lock_pb2_grpc.LocksStub, shard_pb2_grpc.ShardsStub]
_CROWD = 256
_OPTIONS = [
    ("grpc.keepalive_time_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
    # The largest response has four values of 64 MiB.
    ("grpc.max_receive_message_length", 272 << 20),
    # Otherwise gRPC shares one TCP connection between channels with the same target.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.service_config_disable_resolution", 1),
    # Otherwise `http_proxy` would get a token in plaintext, also one for this host.
    ("grpc.enable_http_proxy", 0),
]


@dataclass(frozen=True)
class Purpose:
    """The kind of calls that a connection carries."""

    # A node without a leader is not ready, but serves local reads.
    needs_quorum: bool = True
    # The calls wait for other clients, so a late reply is no sign of a failure.
    waits: bool = False
    streams: bool = False
    # The reply to a ping queues behind a large value, and grpcio does not count the value's bytes
    # as a sign of life. So a short timeout ends slow transfers.
    ping_timeout_ms: int = 120_000


# The method, the request, when it was sent, and the number of earlier attempts.
CallInFlight = tuple[str, Any, float, int]


class Connection:
    def __init__(self, settings: Settings, runtime: Runtime, index: int, purpose: Purpose) -> None:
        self._runtime, self.index, self.opened_at = runtime, index, monotonic()
        self.endpoint, self.token = settings.endpoints[index], settings.token()
        self.purpose = purpose
        self._channel = _open_channel(settings, runtime, self.endpoint, purpose)
        self.metadata: tuple[tuple[str, str], ...] = (("larder-large-values", "1"),)
        if self.token:
            self.metadata += (("authorization", f"Bearer {self.token}"),)
        self.methods: dict[str, Any] = {}
        for stub in _STUBS:
            self.methods |= vars(stub(self._channel))
        self._check_health = self._channel.unary_unary("/grpc.health.v1.Health/Check")
        # By the id of the request.
        self.calls: dict[int, CallInFlight] = {}
        self.streams: weakref.WeakSet[Any] = weakref.WeakSet()
        # Set when the callers that wait for the first reply should look at the pool again.
        self.settled = runtime.Event()
        # Why the connection gets no more calls.
        self.failure: LarderError | None = None
        # When the first of the calls began that were abandoned since the last success, or 0.
        self.failing_since = 0.0
        # Whether a call has succeeded since the monitor last cleared this.
        self.has_replied = False
        # The attempts of `ask`, each with whether it is more than a health check.
        self.probes: dict[object, bool] = {}
        self.needs_probe = self.is_monitored = self.is_closed = False

    def is_crowded(self) -> bool:
        """Whether a call may be late only because it queues behind the others."""
        return len(self.calls) > _CROWD

    async def probe(self, seconds: float) -> LarderError | None:
        """The failure, unless the node replies in time."""
        self.needs_probe = False
        error = await self.ask(self._check_health, b"", seconds, None)
        return error if error and is_node_failure(error) else None

    async def ask(
        self, method: Any, request: Any, seconds: float, metadata: Any
    ) -> LarderError | None:
        """The error of one attempt that neither the monitor nor the pool judges."""
        self.probes[probe := object()] = method is not self._check_health
        try:
            await self._runtime.call(method, request, seconds, metadata)
        except Exception as cause:
            return self.translate(cause) or broken(f"{self.endpoint}: {cause!r}")
        finally:
            del self.probes[probe]
        return None

    def translate(self, cause: BaseException) -> LarderError | None:
        """The error of a failed call. None if the cause is the caller's, such as a cancellation."""
        if isinstance(cause, LarderError):
            return cause
        if self.is_closed and isinstance(cause, Exception):
            return broken(f"{self.endpoint}: the client has closed the connection")
        return from_rpc(cause, self.endpoint) if isinstance(cause, grpc.RpcError) else None

    async def close(self) -> None:
        """Also ends the calls in flight."""
        if not self.is_closed:
            self.is_closed = True
            for stream in list(self.streams):
                stream.cancel()
            await self._runtime.close(self._channel)


def _open_channel(settings: Settings, runtime: Runtime, endpoint: str, purpose: Purpose) -> Any:
    config: dict[str, Any] = {"loadBalancingConfig": [{"round_robin": {}}]}
    if purpose.needs_quorum:
        config["healthCheckConfig"] = {"serviceName": ""}
    options = [
        *_OPTIONS,
        ("grpc.service_config", json.dumps(config)),
        ("grpc.keepalive_timeout_ms", purpose.ping_timeout_ms),
        ("grpc.http2.ping_timeout_ms", purpose.ping_timeout_ms),
    ]
    factory, arguments = runtime.channels.insecure_channel, [f"dns:///{endpoint}", options]
    if tls := settings.tls():
        options.append(("grpc.ssl_target_name_override", settings.tls_name))
        factory = runtime.channels.secure_channel
        arguments.insert(1, tls)
    if purpose.streams:
        # OpenTelemetry's instrumentor wraps the function, and its streams cannot be cancelled.
        factory = inspect.unwrap(factory)
    return runtime.open(factory, arguments, settings.interceptors)
