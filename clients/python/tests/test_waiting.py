"""Locks, watches and stampede protection, also when their callers are interrupted."""

import asyncio
import threading
from contextlib import suppress

import grpc
from support import raises

import larder
from larder.v1 import lock_pb2, lock_pb2_grpc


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
        lock._inner._held_until = 0
        assert not lock.held


def test_close_releases_locks(nodes, cache):
    with larder.connect(timeout=60) as other:
        other.lock("closed", ttl=3600).acquire()
    with cache.lock("closed", wait=0) as lock:
        assert lock.held


async def test_a_waiter_that_is_cancelled_at_any_step_leaves_the_queue(nodes, cache):
    async with cache.lock("cancelled", ttl=3600):
        for delay in 0, 0.0002, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.02, 0.1:
            with raises(TimeoutError):
                await asyncio.wait_for(cache.lock("cancelled", ttl=3600).acquire(), delay)
    async with cache.lock("cancelled", wait=0) as lock:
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


def test_a_delete_during_a_load_drops_the_loaded_value(nodes, cache):
    def load():
        if len(values) == 2:
            cache.delete("stale")
        return values.pop()

    values = ["new", "old"]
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
