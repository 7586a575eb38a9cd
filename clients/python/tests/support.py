"""What several test files use."""

import subprocess
from contextlib import contextmanager
from types import SimpleNamespace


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
