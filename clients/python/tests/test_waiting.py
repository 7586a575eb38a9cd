"""Locks, watches and stampede protection, also when their callers are interrupted."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import Context
from time import monotonic

import grpc
from harness.relay import Relay
from harness.timeouts import eventually
from support import raises

import larder
from larder.v1 import cache_pb2, lock_pb2, lock_pb2_grpc


def test_a_lost_lock_is_reported(nodes, cache):
    with (
        raises(larder.LockLost),
        grpc.insecure_channel(nodes.endpoint(0)) as channel,
        cache.lock("lost", ttl=2) as lock,
    ):
        request = lock_pb2.UnlockRequest(name=b"lost", token=lock.token)
        lock_pb2_grpc.LocksStub(channel).Unlock(request)
        assert lock.wait_lost(60) and not lock.held
        assert not cache.txn([lock.is_mine()], [larder.Set("lost", "x")])


def test_a_lock_that_seemed_lost_is_reported_although_its_lease_has_lasted(nodes, cache):
    with raises(larder.LockLost), cache.lock("doubted", ttl=3600) as lock:
        # As if the replies to its renewals were lost.
        lock._inner._lease.held_until = 0
        assert not lock.held


def test_close_tells_the_holder_and_releases_its_lock(nodes, cache):
    with raises(larder.LockLost), larder.connect(timeout=60) as other:
        with other.lock("closed", ttl=3600) as first:
            other.close()
            assert not first.held
            with cache.lock("closed", wait=0) as second:
                assert second.held


def test_closing_a_view_keeps_the_client_and_its_locks(nodes, cache):
    with cache.lock("viewed", ttl=3600) as lock:
        with cache.keyspace("default") as view:
            view.set("viewed", "x")
        assert cache.txn([lock.is_mine()], [larder.Get("viewed")]).results == [b"x"]


async def test_close_ends_a_wait_and_leaves_the_queue(nodes, cache):
    other = larder.aio.connect(timeout=60)
    async with cache.lock("left", ttl=3600):
        waiter = other.lock("left", ttl=3600, wait=None)
        waiting = asyncio.create_task(waiter.acquire())
        await asyncio.to_thread(eventually, "a place in the queue", lambda: waiter.token, 60)
        await other.close()
        with raises(larder.LarderError, "closed"):
            await waiting
    async with cache.lock("left", wait=0) as lock:
        assert lock.held


async def test_close_frees_a_lock_that_is_being_taken(nodes, cache):
    for steps in range(12):
        other = larder.aio.connect(timeout=60)
        await other.increment("opens-the-session")
        taking = asyncio.create_task(other.lock("taken", ttl=3600, wait=60).acquire())
        for _ in range(steps):
            await asyncio.sleep(0)
        await other.close()
        await asyncio.gather(taking, return_exceptions=True)
        async with cache.lock("taken", wait=60) as lock:
            assert lock.held


async def test_a_wait_for_a_lock_outlasts_an_outage(nodes, cache):
    with closing(Relay(nodes.address, [nodes.port(0, 0)])) as relay:
        relay.cut()
        async with larder.aio.connect(relay.endpoint, timeout=1) as other:
            lock = other.lock("outage", ttl=10, wait=90)
            waiting = asyncio.create_task(lock.acquire())
            for _ in range(2):
                with raises(larder.Unavailable):
                    await other.get("outage")
            relay.heal()
            assert await waiting


def test_a_deadline_ends_each_wait(nodes, cache):
    def follow():
        with raises(larder.Unavailable), larder.deadline(0.3):
            cache.get_or_load("awaited", lambda: "a second load")

    def load():
        Context().run(follow)  # As another caller, because the loader itself is refused.
        return "x"

    with cache.lock("awaited", ttl=3600), cache.watch("awaited") as changes:
        with raises(larder.LarderError), larder.deadline(0.3):
            cache.lock("awaited", wait=None).acquire()
        with raises(larder.Unavailable), larder.deadline(0.3), larder.deadline(3600):
            next(changes)
        assert cache.get_or_load("awaited", load, lease=3600) == next(changes).value == b"x"


async def test_callers_that_give_up_share_their_requests_for_the_lease(nodes, cache):
    class Count(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation, details, request):
            if isinstance(request, cache_pb2.GetRequest) and request.HasField("fill"):
                requests.append(request)
            return await continuation(details, request)

    async def load():
        async with larder.aio.connect(timeout=60, interceptors=[Count()]) as other:
            await other.get("crowd")
            crowd = asyncio.gather(*(other.get_or_load("crowd", load) for _ in range(300)))
            await asyncio.to_thread(eventually, "a request", lambda: requests, 60)
            await asyncio.gather(*(other.get("crowd") for _ in range(300)))
            crowd.cancel()
            with suppress(asyncio.CancelledError):
                await crowd
            await cache.set("crowd", "x")
        return "x"

    requests = []
    await cache.get_or_load("crowd", load, lease=3600)
    assert len(requests) < 30, f"{len(requests)} requests"


async def test_a_waiter_that_is_cancelled_at_any_step_leaves_the_queue(nodes, cache):
    async with cache.lock("cancelled", ttl=3600):
        for delay in 0, 0.0002, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.02, 0.1:
            with raises(TimeoutError):
                await asyncio.wait_for(cache.lock("cancelled", ttl=3600).acquire(), delay)
    # The waiters leave in the background.
    async with cache.lock("cancelled", wait=60) as lock:
        assert lock.held


async def test_a_lock_has_one_holder_at_a_time(nodes, cache):
    async def add():
        async with cache.lock("mutex") as lock:
            await cache.set("mutex", await cache.get("mutex") + b"x")
            tokens.append(lock.token)

    tokens = []
    await cache.set("mutex", "")
    await asyncio.gather(*(add() for _ in range(10)))
    assert await cache.get("mutex") == b"x" * 10 and tokens == sorted(set(tokens))


def test_threads_may_share_a_lock(nodes, cache):
    def add(_):
        with lock:
            cache.set("shared", cache.get("shared") + b"x")
            assert cache.txn([lock.is_mine()], [larder.Get("shared")])
            with raises(RuntimeError, "not reentrant"):
                lock.acquire()

    lock = cache.lock("shared", ttl=3600)
    cache.set("shared", "")
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add, range(16)))
    assert cache.get("shared") == b"x" * 16 and not lock.held


async def test_a_task_that_outlives_a_deadline_block_loses_its_deadline(nodes, cache):
    async def invalidate():
        with raises(larder.Unavailable):
            await cache.get("outlived")
        tried.set()
        await ended.wait()
        return await cache.delete("outlived")

    tried, ended = asyncio.Event(), asyncio.Event()
    await cache.set("outlived", "old")
    with larder.deadline(0):
        task = asyncio.create_task(invalidate())
        await tried.wait()
    ended.set()
    assert await task


def test_a_watch_resumes_at_a_stored_position(nodes, cache):
    with cache.watch(prefix="w:") as changes:
        cache.txn(then=[larder.Set("w:1", "a"), larder.Set("w:2", "b")])
        position = next(changes).position
    cache.delete("w:1")
    with cache.watch(prefix="w:", after=position, previous=True) as changes:
        second, deleted = next(changes), next(changes)
    assert (second.key, deleted.value, deleted.previous.value) == (b"w:2", None, b"a")
    with raises(larder.Compacted):
        cache.watch(prefix="w:", after=position._replace(cluster=1))


def test_another_thread_closes_a_watch(nodes, cache):
    changes = cache.watch("quiet")
    threading.Timer(0.05, changes.close).start()
    assert list(changes) == []


async def test_a_watch_survives_a_cancelled_read(nodes, cache):
    with await cache.watch("patient") as changes:
        with raises(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.05)
        await cache.set("patient", "x")
        assert (await anext(changes)).value == b"x"
        asyncio.get_running_loop().call_later(0.05, changes.close)
        assert [change async for change in changes] == []


def test_a_value_that_is_deleted_during_its_load_is_returned_but_not_stored(nodes, cache):
    def load():
        if len(values) == 2:
            cache.delete("stale")
        return values.pop()

    values = ["new", "old"]
    assert cache.get_or_load("stale", load, lease=600) == b"old" and cache.get("stale") is None
    assert cache.get_or_load("stale", load, lease=600) == cache.get("stale") == b"new"


async def test_a_cancelled_load_ends_its_lease(nodes, cache):
    @cache.cached("loaded:{id}:{page}", lease=600)
    async def load(id, page=1):
        if not begun.is_set():
            begun.set()
            await asyncio.Event().wait()
        return [id, page]

    begun = asyncio.Event()
    first = asyncio.create_task(load(7))
    await begun.wait()
    first.cancel()
    with suppress(asyncio.CancelledError):
        await first
    assert await asyncio.wait_for(load(7), 60) == [7, 1]
    assert await cache.get("loaded:7:1") == b"[7, 1]"


async def test_fail_open_does_not_take_a_stalled_event_loop_for_an_outage(nodes, cache):
    class Stall(grpc.aio.UnaryUnaryClientInterceptor):
        """The read is late, and the loop is blocked for longer than the first probe may take."""

        async def intercept_unary_unary(self, continuation, details, request):
            if isinstance(request, cache_pb2.GetRequest):
                await probed_again.wait()
            elif isinstance(request, cache_pb2.LookRequest) and not stalled_until:
                threading.Event().wait(details.timeout + 0.3)
                stalled_until.append(monotonic())
                # A real call may succeed, however short its timeout.
                none = grpc.aio.Metadata()
                raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, none, none)
            elif isinstance(request, cache_pb2.LookRequest):
                probed_again.set()
            return await continuation(details, request)

    async def load():
        return "loaded"

    await cache.set("stalled", "cached")
    while True:
        stalled_until, probed_again = [], asyncio.Event()
        async with larder.aio.connect(timeout=60, interceptors=[Stall()]) as other:
            value = await other.get_or_load("stalled", load, fail_open=True)
            if value == b"cached" and stalled_until:
                return
            # On a busy host, another probe may really get no reply. Then the test begins again.
            assert all(monotonic() - end > 0.5 for end in stalled_until), "the stall has counted"


async def test_a_watch_that_is_closed_before_it_begins_ends(nodes, cache):
    """A near cache does that when it is closed."""
    watch = larder.aio.Watch(cache._binding, cache_pb2.WatchRequest())
    watch.close()
    await watch.begin()
    assert [change async for change in watch] == []


def test_a_load_of_many_keys_does_not_start_a_thread_for_each(nodes, cache):
    class SlowLeases(grpc.UnaryUnaryClientInterceptor):
        def intercept_unary_unary(self, continuation, details, request):
            if isinstance(request, cache_pb2.GetRequest):
                asking.add(request.key)
                if len(asking) > 128:
                    too_many.set()
                too_many.wait(0.5)
                asking.discard(request.key)
            return continuation(details, request)

    def load(missing):
        return dict.fromkeys(missing, "x")

    asking, too_many = set(), threading.Event()
    keys = [f"threads:{number}" for number in range(200)]
    with larder.connect(timeout=60, interceptors=[SlowLeases()]) as other:
        assert other.get_or_load_many(keys, load, lease=600) == dict.fromkeys(keys, b"x")
    assert cache.batch(map(larder.Get, keys)) == [b"x"] * len(keys) and not too_many.is_set()
