"""Explicit deadlines."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from time import monotonic

from ._values import MAX_SECONDS, Duration, seconds


@dataclass
class _Block:
    """A task inherits the block in which it starts, and sees here when that block has ended."""

    # By the monotonic clock. Infinite after the block.
    end: float


_BLOCKS: ContextVar[tuple[_Block, ...]] = ContextVar("larder.deadline", default=())


def explicit_deadline() -> float | None:
    """The earliest deadline of the open blocks around the caller."""
    if not (blocks := _BLOCKS.get()):
        return None
    end = min(block.end for block in blocks)
    return None if end == math.inf else end


@contextmanager
def deadline(timeout: Duration) -> Iterator[None]:
    """All calls in the block end within `timeout` from now, instead of the client's timeout.

    The deadline also limits the wait for a lock, for another client's load, and for a change. It
    does not interrupt a loader. An inner block can only shorten the deadline. A task that starts in
    the block has the deadline until the block ends.
    """
    block = _Block(monotonic() + min(seconds(timeout), MAX_SECONDS))
    token = _BLOCKS.set((*(one for one in _BLOCKS.get() if one.end < math.inf), block))
    try:
        yield
    finally:
        block.end = math.inf
        _BLOCKS.reset(token)
