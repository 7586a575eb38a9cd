"""Logs, interceptors and traces."""

import logging
import socket
from contextlib import closing, contextmanager

import grpc
from opentelemetry import propagate
from opentelemetry.instrumentation.grpc import GrpcInstrumentorClient, aio_client_interceptors
from opentelemetry.sdk.trace import TracerProvider
from harness.relay import Relay
from support import command, raises

import larder

PROVIDER = TracerProvider()
TRACER = PROVIDER.get_tracer("test")


@contextmanager
def logged():
    """Yields the list of the client's messages."""
    messages, handler, logger = [], logging.Handler(), logging.getLogger("larder")
    handler.emit = lambda record: messages.append(f"{record.levelname} {record.getMessage()}")
    logger.addHandler(handler)
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


@contextmanager
def traced(nodes):
    """Yields an endpoint and a function that starts a span, and checks that a node got its id."""

    @contextmanager
    def span():
        with TRACER.start_as_current_span("request") as started:
            yield
        # gRPC sends the header as plain text.
        assert b"00-%032x-" % started.get_span_context().trace_id in sent

    sent = bytearray()
    with closing(Relay(nodes.address, [nodes.port(0, 0)], sent.extend)) as relay:
        yield relay.endpoint, span


class Propagate(grpc.UnaryUnaryClientInterceptor, grpc.UnaryStreamClientInterceptor):
    """Adds the caller's `traceparent`, and notes the methods that had one."""

    def __init__(self):
        self.methods = set()

    def intercept_unary_unary(self, continuation, details, request):
        headers = {}
        propagate.inject(headers)
        if headers:
            self.methods.add(details.method.rpartition("/")[2])
        metadata = [*(details.metadata or ()), *headers.items()]
        return continuation(details._replace(metadata=metadata), request)

    intercept_unary_stream = intercept_unary_unary


def test_an_interceptor_sees_the_callers_context_in_each_rpc(nodes, cache):
    interceptor = Propagate()
    with traced(nodes) as (endpoint, span):
        with larder.connect(endpoint, timeout=60, interceptors=[interceptor]) as client, span():
            with client.lock("traced", ttl=3600), client.watch("traced"):
                client.get_or_load("traced", lambda: "x", lease=3600)
            assert len(list(client.scan("traced"))) == 1
    assert interceptor.methods == {"OpenSession", "Lock", "Watch", "Get", "Set", "Unlock", "Scan"}


def test_the_instrumentor_of_opentelemetry_continues_a_trace(nodes, cache):
    instrumentor = GrpcInstrumentorClient()
    instrumentor.instrument(tracer_provider=PROVIDER)
    try:
        with traced(nodes) as (endpoint, span), larder.connect(endpoint, timeout=60) as client:
            with client.watch("instrumented") as changes, span():
                client.set("instrumented", "x")
                assert next(changes).value == b"x"
    finally:
        instrumentor.uninstrument()


async def test_the_asyncio_interceptors_of_opentelemetry_continue_a_trace(nodes, cache):
    interceptors = aio_client_interceptors(tracer_provider=PROVIDER)
    with traced(nodes) as (endpoint, span):
        async with larder.aio.connect(endpoint, timeout=60, interceptors=interceptors) as client:
            with await client.watch("intercepted") as changes, span():
                await client.set("intercepted", "x")
                assert (await anext(changes)).value == b"x"
            with raises(larder.ConditionFailed):
                await client.set("intercepted", "y", if_absent=True)


async def test_the_error_of_an_interceptor_reaches_the_caller(nodes, cache):
    class Fail(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation, details, request):
            if request:
                raise KeyError("in the interceptor")
            return await continuation(details, request)

    async with larder.aio.connect(timeout=60, interceptors=[Fail()]) as client:
        with raises(KeyError, "in the interceptor"):
            await client.get("failing")


def test_failures_that_no_caller_sees_are_logged(nodes, cache):
    cache.set("logged:refresh", "valid", ttl=1800)
    command(nodes, "keyspace", "create", "small", "--max-memory", "16KiB")
    large = bytes(20_000)
    with logged() as messages, socket.socket() as unused:
        assert cache.get_or_load("logged:refresh", lambda: 1 / 0, refresh=3600) == b"valid"
        assert cache.keyspace("small").get_or_load("logged:store", lambda: large) == large
        unused.bind(("127.0.0.1", 0))
        with larder.connect(f"127.0.0.1:{unused.getsockname()[1]}", timeout=0.1) as client:
            assert client.cached("logged:down", fail_open=True)(lambda: 7)() == 7
    for expected in "refresh b'logged:refresh'", "store b'logged:store'", "without the cache":
        assert any(one.startswith("WARNING") and expected in one for one in messages), messages
