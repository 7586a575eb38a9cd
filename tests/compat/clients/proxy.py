"""A gRPC proxy that records, holds and fails the RPCs of one client."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import grpc
from google.rpc import error_details_pb2, status_pb2

from larder.v1 import cache_pb2, lock_pb2

# The proxy does not interfere with health checks and the discovery of nodes.
DATA_SERVICES = ("/larder.v1.Cache/", "/larder.v1.Locks/")
MAX_RPCS = 256
REFUSED = "refused by the test's proxy"
LONGEST_DEADLINE = 86_400.0  # seconds; gRPC reports a missing deadline as a huge one
OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.so_reuseport", 0),
]


@dataclass(eq=False)
class Rpc:
    method: str  # without the service
    request: bytes

    def asks_for_lease(self) -> bool:
        """Whether the reply can have the token of a lock or a fill."""
        if self.method == "Get":
            return cache_pb2.GetRequest.FromString(self.request).HasField("fill")
        return self.method == "Lock"

    def waits_for_rival(self) -> bool:
        """Whether the node holds the RPC while another client has the lock or the lease."""
        if self.method == "Lock":
            return lock_pb2.LockRequest.FromString(self.request).wait_ms > 1
        return self.asks_for_lease()


class Refusal(Exception):
    """Raised by a hook: the client gets this status code. With a reason, it is a node's reply."""

    def __init__(self, code: grpc.StatusCode, reason: str = "", applied: str = "NO"):
        self.code, self.trailers = code, []
        if reason:
            status = status_pb2.Status(code=code.value[0], message=REFUSED)
            status.details.add().Pack(
                error_details_pb2.ErrorInfo(
                    domain="larder", reason=reason, metadata={"applied": applied}
                )
            )
            self.trailers.append(("grpc-status-details-bin", status.SerializeToString()))


class Hooks:
    """Decides the fate of each RPC. A hook may block, or raise a Refusal."""

    def before_request(self, rpc: Rpc) -> None:
        """The node has not seen the request."""

    def after_request(self, rpc: Rpc) -> None:
        """The request is on its way to the node."""

    def before_reply(self, rpc: Rpc) -> None:
        """The node has sent its first response, and the client has not seen it."""

    def before_later_reply(self, rpc: Rpc) -> None:
        """The same for each further response of a stream."""


class Refuse(Hooks):
    """Refuses the RPCs with one of these methods, or else all."""

    def __init__(self, code: grpc.StatusCode, *methods: str):
        self.code, self.methods = code, methods

    def before_request(self, rpc: Rpc) -> None:
        if not self.methods or rpc.method in self.methods:
            raise Refusal(self.code)


class Stall(Hooks):
    """As a context manager, it holds all requests until the end."""

    def __init__(self, proxy: "Proxy"):
        self.proxy, self.released = proxy, threading.Event()

    def before_request(self, rpc: Rpc) -> None:
        self.released.wait()

    def __enter__(self) -> "Stall":
        self.proxy.hooks = self
        return self

    def __exit__(self, *_) -> None:
        self.released.set()


class Proxy(grpc.GenericRpcHandler):
    """Forwards deadlines, cancellations and errors too. It cannot forward a Pipeline."""

    def __init__(self, host: str, target: str):
        self.hooks = Hooks()
        self.channel = grpc.insecure_channel(target, OPTIONS)
        self.server = grpc.server(ThreadPoolExecutor(MAX_RPCS), [self], options=OPTIONS)
        self.endpoint = f"{host}:{self.server.add_insecure_port(f'{host}:0')}"
        self.server.start()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        # On the wire, a unary response is a stream of one message.
        return grpc.unary_stream_rpc_method_handler(partial(self.forward, details.method))

    def forward(self, path: str, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        hooks = self.hooks if path.startswith(DATA_SERVICES) else Hooks()
        rpc = Rpc(path.rpartition("/")[2], request)
        try:
            hooks.before_request(rpc)
            if not context.is_active():
                return
            responses = self.send(path, request, context)
            hooks.after_request(rpc)
            for index, response in enumerate(responses):
                (hooks.before_later_reply if index else hooks.before_reply)(rpc)
                yield response
        except Refusal as refusal:
            context.set_trailing_metadata(refusal.trailers)
            context.abort(refusal.code, REFUSED)
        except grpc.RpcError as error:
            context.set_trailing_metadata(error.trailing_metadata() or ())
            context.abort(error.code(), error.details())

    def send(self, path: str, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        left, method = context.time_remaining(), self.channel.unary_stream(path)
        headers = [pair for pair in context.invocation_metadata() if pair[0].startswith("larder-")]
        responses = method(request, left if left < LONGEST_DEADLINE else None, headers)
        if not context.add_callback(responses.cancel):
            responses.cancel()
        return responses

    def __enter__(self) -> "Proxy":
        return self

    def __exit__(self, *_) -> None:
        self.server.stop(None).wait()
        self.channel.close()
