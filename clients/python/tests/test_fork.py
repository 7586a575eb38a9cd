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
