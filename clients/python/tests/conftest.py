"""Runs the functions `test_*` of this directory's files `test_*.py` against three nodes.

    run.py [PART_OF_A_NAME]

Each test gets the nodes and a client, and uses keys of its own.
"""

import asyncio
import importlib
import inspect
import os
import signal
import sys
import tempfile
import traceback
from pathlib import Path

from harness.nodes import Nodes
from harness.timeouts import TimedOut, run_test, verdict

import larder

HERE = Path(__file__).resolve().parent

# Seconds. The host may be very busy.
TIMEOUT = 60
# Seconds for one test. A lease that is not freed would block it for an hour.
LIMIT = 240


async def with_asyncio(test, nodes: Nodes) -> None:
    async with larder.aio.connect(timeout=TIMEOUT) as cache:
        await test(nodes, cache)


def time_out(*_) -> None:
    raise TimedOut(f"the test has run for {LIMIT} s")


def passes(name: str, test, nodes: Nodes) -> bool:
    signal.signal(signal.SIGALRM, time_out)
    signal.alarm(LIMIT)
    try:
        if inspect.iscoroutinefunction(test):
            asyncio.run(with_asyncio(test, nodes))
        else:
            with larder.connect(timeout=TIMEOUT) as cache:
                test(nodes, cache)
    except Exception as error:
        print(f"{traceback.format_exc()}test {name} ... {verdict(error)}", flush=True)
        return False
    finally:
        signal.alarm(0)
    print(f"test {name} ... ok", flush=True)
    return True


def main() -> None:
    tests = {
        f"clients::python::{name.removeprefix('test_')}": test
        for file in sorted(HERE.glob("test_*.py"))
        for name, test in vars(importlib.import_module(file.stem)).items()
        if name.startswith("test_") and "".join(sys.argv[1:]) in name
        # These measure time, so the part `overhead` runs them by name, and alone.
        if sys.argv[1:] or file.stem != "test_speed"
    }
    assert tests, "no test has that name"
    binary = os.environ["LARDER_BIN"]
    for name in [name for name in os.environ if name.startswith("LARDER_")]:
        del os.environ[name]
    with (
        tempfile.TemporaryDirectory(prefix="larder-python-") as home,
        Nodes(binary, Path(home)) as nodes,
    ):
        nodes.start_all()
        os.environ["LARDER_ENDPOINTS"] = ",".join(map(nodes.endpoint, range(3)))
        results = [passes(name, test, nodes) for name, test in tests.items()]
    if not all(results):
        sys.exit(1)


# Ends the nodes, too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
run_test(main)
