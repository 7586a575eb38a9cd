"""Ctrl-C, anyio's cancellation, and the end of an event loop.

tests/compat/clients/cancellation.py cancels asyncio's tasks at each RPC.
"""

import asyncio

import anyio
from support import assert_lock_is_freed, script

import larder


def test_ctrl_c_during_a_computation_is_not_swallowed(nodes, cache):
    printed = script("""
        import asyncio, signal

        async def main():
            async with larder.aio.connect(timeout=60) as cache:
                await cache.get("computing")
                signal.raise_signal(signal.SIGINT)
                await cache.get("computing")
                print("swallowed")

        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            asyncio.run(main())
        except KeyboardInterrupt:
            print("interrupted")
    """)
    assert printed == "interrupted\n", printed


def test_ctrl_c_frees_locks_and_leases_before_the_process_ends(nodes, cache):
    with cache.lock("queued", ttl=3600):
        script("""
            import contextlib, os, signal, threading, time

            def interrupt_waiter():
                while not waiter.token:
                    time.sleep(0.01)
                os.kill(os.getpid(), signal.SIGINT)

            def load():
                waiter.acquire()

            signal.signal(signal.SIGINT, signal.default_int_handler)
            with larder.connect(timeout=60) as cache, contextlib.suppress(KeyboardInterrupt):
                waiter = cache.lock("queued", ttl=3600, wait=None)
                threading.Thread(target=interrupt_waiter).start()
                with cache.lock("interrupted", ttl=3600):
                    cache.get_or_load("interrupted", load, lease=3600)
        """)
    for name in "queued", "interrupted":
        assert_lock_is_freed(cache, name)
    with larder.deadline(60):
        assert cache.get_or_load("interrupted", lambda: "x") == b"x"


async def test_anyio_cancels_a_holder_a_waiter_and_a_loader(nodes, cache):
    async def load():
        async with cache.lock("anyio", ttl=3600):
            group.start_soon(waiter.acquire)
            while not waiter.token:
                await anyio.sleep(0.01)
            group.cancel_scope.cancel()
            await cache.get("anyio")

    waiter = cache.lock("anyio", ttl=3600, wait=None)
    async with anyio.create_task_group() as group:
        await cache.get_or_load("anyio", load, lease=3600)
    async with cache.lock("anyio", wait=60), asyncio.timeout(60):
        assert await cache.get_or_load("anyio", lambda: asyncio.sleep(0, "x")) == b"x"


async def test_a_cancel_scope_of_anyio_recognizes_its_cancellation(nodes, cache):
    with await cache.watch("scope") as changes:
        for call in lambda: anext(changes), lambda: cache.get("scope"):
            with anyio.move_on_after(0.05) as scope:
                while True:
                    await call()
            assert scope.cancelled_caught


def test_each_event_loop_has_its_own_connections_and_frees_its_locks(nodes, cache):
    async def request():
        await shared.lock("loops", ttl=3600).acquire()
        return await shared.increment("loops")

    shared = larder.aio.connect(timeout=60)
    assert [asyncio.run(request()) for _ in range(3)] == [1, 2, 3]
    assert_lock_is_freed(cache, "loops")


def test_an_asyncio_client_that_is_dropped_closes_quietly(nodes, cache):
    printed = script("""
        import asyncio, gc, sys
        import grpc

        class Closing(grpc.aio.UnaryUnaryClientInterceptor):
            async def intercept_unary_unary(self, continuation, details, request):
                call = await continuation(details, request)
                if details.method.endswith(b"CloseSession"):
                    await call
                    closed.set()
                return call

        async def main():
            await larder.aio.connect(timeout=60, interceptors=[Closing()]).set("dropped", "x")
            gc.collect()
            await asyncio.wait_for(closed.wait(), 30)

        sys.stderr, closed = sys.stdout, asyncio.Event()
        asyncio.run(main())
    """)
    assert printed == "", printed
