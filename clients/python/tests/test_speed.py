"""A Get costs little more than one through the bare stub.

The two calls take turns at the same node, so a busy host slows both alike.
"""

import statistics
from time import perf_counter

import grpc
import pytest
from harness.service import leader

import larder
from larder.v1 import cache_pb2, cache_pb2_grpc

pytestmark = pytest.mark.idle

MAX_RATIO = 1.15
TURNS = 400
# A disturbed measurement is repeated.
MEASUREMENTS = 3


def is_fast(times: list[float]) -> bool:
    bare, library = statistics.median(times[::2]), statistics.median(times[1::2])
    print(f"Get: stub {bare * 1e6:.0f} µs, client {library * 1e6:.0f} µs: {library / bare:.3f}")
    return library <= MAX_RATIO * bare


def test_a_blocking_get_is_nearly_as_fast_as_the_stub(nodes, cache):
    endpoint = nodes.endpoint(leader(nodes))
    cache.set("speed", bytes(100))
    with grpc.insecure_channel(endpoint) as channel, larder.connect(endpoint, timeout=60) as client:
        stub = cache_pb2_grpc.CacheStub(channel)

        def bare(key):
            return stub.Get(cache_pb2.GetRequest(key=key)).value

        for _ in range(MEASUREMENTS):
            times = []
            for get in [bare, client.get] * TURNS:
                begun = perf_counter()
                get(b"speed")
                times.append(perf_counter() - begun)
            if is_fast(times):
                return
    raise AssertionError(f"a Get costs more than {MAX_RATIO} times one through the stub")


async def test_an_asyncio_get_is_nearly_as_fast_as_the_stub(nodes, cache):
    endpoint = nodes.endpoint(leader(nodes))
    await cache.set("speed", bytes(100))
    async with (
        grpc.aio.insecure_channel(endpoint) as channel,
        larder.aio.connect(endpoint, timeout=60) as client,
    ):
        stub = cache_pb2_grpc.CacheStub(channel)

        async def bare(key):
            return (await stub.Get(cache_pb2.GetRequest(key=key))).value

        for _ in range(MEASUREMENTS):
            times = []
            for get in [bare, client.get] * TURNS:
                begun = perf_counter()
                await get(b"speed")
                times.append(perf_counter() - begun)
            if is_fast(times):
                return
    raise AssertionError(f"a Get costs more than {MAX_RATIO} times one through the stub")
