"""A client that was used before a fork."""

from support import script

# `in_child` prints what a function returns in a child process, or its error.
PRELUDE = """
        import asyncio, os

        def in_child(function):
            if (child := os.fork()) == 0:
                try:
                    print(function(), flush=True)
                except larder.LarderError as error:
                    print(error.reason, error, flush=True)
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0, "the child has crashed"

        cache = larder.connect(timeout=60)
"""


def test_a_child_has_its_own_session_and_none_of_the_locks(nodes, cache):
    printed = script(f"""{PRELUDE}
        cache.increment("forked")
        with cache.lock("forked", ttl=3600) as lock:
            in_child(lambda: (cache.increment("forked"), lock.held, cache.close()))
            in_child(lock.release)
            print(cache.txn([lock.is_mine()], [larder.Increment("forked")]).results)
    """)
    child, release, parent = printed.splitlines()
    assert (child, release.split()[0], parent) == ("(2, False, None)", "NOT_HELD", "[3]"), printed


def test_a_child_works_after_the_event_loop_of_its_parent_has_ended(nodes, cache):
    printed = script(f"""{PRELUDE}
        shared = larder.aio.connect(timeout=60)
        asyncio.run(shared.increment("forked:aio"))
        in_child(lambda: asyncio.run(shared.increment("forked:aio")))
    """)
    assert printed == "2\n", printed


def test_a_fork_that_grpc_cannot_survive_gives_advice(nodes, cache):
    watching = f"""{PRELUDE}
        with cache.watch("forked:watch") as changes:
            in_child(lambda: larder.connect().get("forked:watch"))
            cache.set("forked:watch", "x")
            assert next(changes).value == b"x"
    """
    in_loop = f"""{PRELUDE}
        async def main():
            shared = larder.aio.connect(timeout=60)
            await shared.get("forked:loop")
            in_child(lambda: cache.get("forked:loop"))
        asyncio.run(main())
    """
    for printed, cause in (
        (script(watching), "an open watch"),
        (script(watching, GRPC_ENABLE_FORK_SUPPORT="0"), "is off"),
        (script(in_loop), "asyncio client"),
    ):
        assert printed.startswith("FORKED") and cause in printed, printed
        assert "after the fork" in printed


def test_a_fork_without_hooks_shares_no_session_and_no_lock(nodes, cache):
    printed = script(f"""
        import os, sys, time

        # The hooks of the first import know none of the second one's clients.
        os.register_at_fork = lambda **hooks: None
        for name in list(sys.modules):
            if name.startswith("larder") and not name.startswith("larder.v1"):
                del sys.modules[name]
        import larder
        {PRELUDE}
        def child():
            fenced = not cache.txn([lock.is_mine()], [larder.Increment("unhooked")])
            return cache.increment("unhooked"), lock.held, lock.token, fenced

        cache.increment("unhooked")
        with cache.lock("unhooked", ttl=3600) as lock:
            # No hook waits for the client's calls in the background.
            cache._inner._binding.cluster().placement._listed.wait()
            while larder._fork._skips_preparation():
                time.sleep(0.01)
            in_child(child)
            in_child(child)
            print(cache.increment("unhooked"), lock.held)
    """)
    assert printed == "(2, False, 0, True)\n(3, False, 0, True)\n4 True\n", printed


def test_a_child_does_not_read_the_near_cache_of_its_parent(nodes, cache):
    printed = script(f"""{PRELUDE}
        def child():
            larder.connect(timeout=60).set("forked:near", "new")
            return near.get("forked:near"), near.get("forked:near")

        near = cache.near_cache("forked:near", max_staleness=3600)
        cache.set("forked:near", "old")
        near.get("forked:near")
        in_child(child)
    """)
    assert printed == "(b'new', b'new')\n", printed


def test_a_child_does_not_reuse_the_descriptor_of_an_inherited_connection(nodes, cache):
    """grpcio sends that connection's next keepalive ping to the descriptor's number."""
    printed = script(f"""{PRELUDE}
        cache.get("forked:descriptor")
        in_parent = set(map(int, os.listdir("/dev/fd")))
        in_child(lambda: in_parent & {{os.open(os.devnull, os.O_RDONLY) for _ in range(32)}})
    """)
    assert printed == "set()\n", printed


def test_a_fork_waits_for_the_listing_of_the_shards(nodes, cache):
    """The first write starts it in the background, and a silent shard delays it by a second."""
    printed = script(f"""{PRELUDE}
        import threading, time, grpc

        class Slow(grpc.UnaryUnaryClientInterceptor):
            def intercept_unary_unary(self, continuation, details, request):
                if details.method.endswith("ListShards"):
                    begun.set()
                    time.sleep(1)
                return continuation(details, request)

        begun = threading.Event()
        slow = larder.connect(timeout=60, interceptors=[Slow()])
        slow.set("forked:listing", "x")
        begun.wait()
        in_child(lambda: cache.get("forked:listing"))
    """)
    assert printed == "b'x'\n", printed


def test_children_work_while_threads_of_the_parent_call(nodes, cache):
    printed = script(f"""{PRELUDE}
        import signal, threading

        def read():
            while True:
                cache.get("forked:busy")

        def child():
            signal.alarm(60)
            return cache.increment("forked:busy")

        near = cache.near_cache("forked:busy", max_staleness=3600)
        near.get("forked:busy")
        for _ in range(3):
            threading.Thread(target=read, daemon=True).start()
        for _ in range(20):
            in_child(child)
        os._exit(0)
    """)
    assert printed.split() == [str(count) for count in range(1, 21)], printed
