"""Loads of many keys, and loaders that misbehave."""

import asyncio
from collections import Counter
from contextlib import suppress

import grpc
from support import raises

import larder
from larder.v1 import cache_pb2


async def test_loading_many_keys_takes_few_calls_at_a_time(nodes, cache):
    class Count(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation, details, request):
            kind = type(request)
            calls[kind] += 1
            running[kind] += 1
            peaks[kind] = max(peaks[kind], running[kind])
            try:
                return await (await continuation(details, request))
            finally:
                running[kind] -= 1

    async def load(missing):
        return {key: "x" for key in missing if key in rows}

    calls, running, peaks = Counter(), Counter(), Counter()
    keys = [f"thousands:{number}" for number in range(600)]
    rows = dict.fromkeys(keys[::2], b"x")
    async with larder.aio.connect(timeout=60, interceptors=[Count()]) as other:
        assert await other.get_or_load_many(keys, load, lease=120) == rows
        queries = other.stats().loads
    assert await cache.batch(map(larder.Get, keys)) == list(map(rows.get, keys))
    assert calls[cache_pb2.SetRequest] <= queries and max(peaks.values()) <= 128, (calls, peaks)


async def test_loading_many_keys_begins_before_their_leases_expire(nodes, cache):
    class Slow(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation, details, request):
            if isinstance(request, cache_pb2.GetRequest):
                await asyncio.sleep(0.05)
            return await continuation(details, request)

    async def load(missing):
        raise LookupError(len(missing))

    keys = [f"rounds:{number}" for number in range(600)]
    async with larder.aio.connect(timeout=60, interceptors=[Slow()]) as other:
        with raises(LookupError) as caught:
            await other.get_or_load_many(keys, load, lease=0.12)
    assert caught.error.args[0] < len(keys)


async def test_loading_shares_an_abort_of_the_loader(nodes, cache):
    class Panic(BaseException):
        pass

    async def call(key, abort):
        async def load():
            # A caller counts its miss just before it waits.
            while cache.stats().misses < before.misses + 4:
                await asyncio.sleep(0.01)
            raise abort

        with suppress(abort), raises(larder.LarderError, abort.__name__):
            await cache.get_or_load(key, load)

    # The loader raises this CancelledError although nobody has cancelled its caller.
    for abort in Panic, asyncio.CancelledError:
        before = cache.stats()
        await asyncio.gather(*(call(f"abort:{abort.__name__}", abort) for _ in range(4)))
        assert cache.stats().load_errors == cache.stats().loads <= before.loads + 2


def test_loading_its_own_key_fails_a_loader_at_once(nodes, cache):
    def own():
        return cache.get_or_load("own:a", lambda: "inner")

    for call in (
        lambda: cache.get_or_load("own:a", own),
        lambda: cache.get_or_load("own:a", lambda: cache.get_or_load("own:b", own)),
        lambda: cache.get_or_load_many(["own:a"], lambda _: {"own:a": own()}),
    ):
        with raises(larder.LarderError, "would wait for itself"):
            call()
    assert cache.get_or_load("own:c", own) == b"inner"


async def test_loading_is_shared_with_a_task_that_its_loader_starts(nodes, cache):
    async def load():
        tasks.append(asyncio.create_task(client.get_or_load("own:task", load)))
        # The task takes its first steps meanwhile.
        await client.get("own:other")
        return "loaded"

    tasks = []
    async with larder.aio.connect(timeout=60) as client:
        assert await client.get_or_load("own:task", load) == b"loaded"
        assert await asyncio.gather(*tasks) == [b"loaded"]
