"""What several test files use."""

import os
import subprocess
import sys
import textwrap
from contextlib import closing, contextmanager
from types import SimpleNamespace

from harness.resp import Connection


@contextmanager
def raises(kind: type[BaseException], text: str = ""):
    """Yields an object whose `error` is the exception after the block."""
    caught = SimpleNamespace()
    try:
        yield caught
    except kind as error:
        assert text in str(error), f"{error!r} lacks {text!r}"
        caught.error = error
    else:
        raise AssertionError(f"no {kind.__name__} was raised")


def command(nodes, *arguments: str) -> str:
    """Runs the command line, which finds the nodes in LARDER_ENDPOINTS."""
    return subprocess.check_output([nodes.binary, *arguments], text=True, timeout=120)


def script(source: str, **variables: str) -> str:
    """Runs a program that has imported `larder`, and returns its output."""
    program = [sys.executable, "-c", f"import larder\n{textwrap.dedent(source)}"]
    return subprocess.check_output(program, env=os.environ | variables, text=True, timeout=120)


def assert_lock_is_freed(cache, name: str) -> None:
    """For a lock whose TTL is much longer than this wait."""
    with cache.lock(name, ttl=3600, wait=60) as lock:
        assert lock.held


def redis(nodes, *words: str) -> None:
    with closing(Connection(nodes.address, nodes.port(0, 3))) as connection:
        reply = connection.ask(*words)
    assert not reply.startswith(b"-"), reply
