"""Work that must outlive its caller, such as freeing a lock or a lease.

The caller may wait for such work, and may be cancelled or time out at any moment. The work itself
never runs in the caller's task, so no cancellation can interrupt it.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Any

from ._runtime import Runtime
from .errors import LarderError

_log = logging.getLogger("larder")

# The least seconds for a job, so that it outlasts an election.
_MIN_TIMEOUT = 10.0


class Background:
    def __init__(self, runtime: Runtime, timeout: float) -> None:
        self._runtime, self._timeout = runtime, max(timeout, _MIN_TIMEOUT)
        self._pending: set[Any] = set()

    def start(self, what: str, job: Callable[[float], Awaitable[object]]) -> Any:
        """Runs a job, which gets its deadline and may be repeated. Returns the event of its end."""
        done, deadline = self._runtime.Event(), monotonic() + self._timeout

        async def run() -> None:
            try:
                await job(deadline)
            except Exception as error:
                is_expected = isinstance(error, LarderError)
                _log.warning("could not %s: %s", what, error, exc_info=not is_expected)
            self._pending.discard(done)
            done.set()

        self._pending.add(done)
        self._runtime.spawn(run, essential=True)
        return done

    @contextmanager
    def expecting(self) -> Iterator[None]:
        """Lets `finish` wait for a block of a caller that may still start a job."""
        done = self._runtime.Event()
        self._pending.add(done)
        try:
            yield
        finally:
            self._pending.discard(done)
            done.set()

    async def finish(self, deadline: float) -> None:
        """Waits for all jobs, also for those that they start."""
        while (pending := list(self._pending)) and monotonic() < deadline:
            await self._runtime.wait(pending[0], deadline - monotonic())
