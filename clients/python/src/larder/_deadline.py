"""Explicit deadlines."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic

from ._values import MAX_SECONDS, Duration, seconds

# By the monotonic clock.
DEADLINE: ContextVar[float | None] = ContextVar("larder.deadline", default=None)


@contextmanager
def deadline(timeout: Duration) -> Iterator[None]:
    """All calls in the block end within `timeout` from now, instead of the client's timeout.

    The deadline also limits the wait for a lock, for another client's load, and for a change. It
    does not interrupt a loader. An inner block can only shorten the deadline.
    """
    end = monotonic() + min(seconds(timeout), MAX_SECONDS)
    token = DEADLINE.set(min(end, DEADLINE.get() or end))
    try:
        yield
    finally:
        DEADLINE.reset(token)
