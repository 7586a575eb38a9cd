"""Gives each test the nodes and a client. All tests share three nodes, and use keys of their own.

`larder` is the package as its wheel has it. A test that is a coroutine gets the asyncio client.
"""

import asyncio
import inspect
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import tools
from harness.fixtures import SITE, new_nodes
from harness.nodes import Nodes
from harness.timeouts import TimedOut

import larder

# Seconds. The host may be very busy.
TIMEOUT = 60
# Seconds for one test. A lease that is not freed would block it for an hour.
LIMIT = 240


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.is_relative_to(Path(__file__).parent):
        item.add_marker(pytest.mark.lane("clients", "python library"))


@pytest.fixture(scope="session")
def nodes(pytestconfig: pytest.Config) -> Iterator[Nodes]:
    with new_nodes(tools.larder_binary(is_optimized=False)) as nodes:
        nodes.start_all()
        # The process of this lane runs no other tests, so the environment can stay this way.
        for name in [name for name in os.environ if name.startswith("LARDER_")]:
            del os.environ[name]
        os.environ["LARDER_ENDPOINTS"] = ",".join(map(nodes.endpoint, range(3)))
        os.environ["PYTHONPATH"] += f"{os.pathsep}{pytestconfig.stash[SITE]}"
        yield nodes


@pytest.fixture
def cache() -> None:
    """`pytest_pyfunc_call` passes the client, because that of asyncio needs the test's loop."""


async def with_asyncio(test, nodes: Nodes) -> None:
    async with larder.aio.connect(timeout=TIMEOUT) as cache:
        await test(nodes, cache)


def time_out(*_) -> None:
    raise TimedOut(f"the test has run for {LIMIT} s")


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool:
    test, nodes = pyfuncitem.obj, pyfuncitem.funcargs["nodes"]
    signal.signal(signal.SIGALRM, time_out)
    signal.alarm(LIMIT)
    try:
        if inspect.iscoroutinefunction(test):
            asyncio.run(with_asyncio(test, nodes))
        else:
            with larder.connect(timeout=TIMEOUT) as cache:
                test(nodes, cache)
    finally:
        signal.alarm(0)
    return True
