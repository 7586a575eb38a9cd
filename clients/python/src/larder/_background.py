"""Work that must outlive its caller, such as freeing a lock or a lease.

The caller may wait for such work, and may be cancelled or time out at any moment. The work itself
never runs in the caller's task, so no cancellation can interrupt it.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from time import monotonic
from typing import Any

from ._runtime import Runtime
from .errors import LarderError

_log = logging.getLogger("larder")

# The least seconds for a job, so that it outlasts an election.
_MIN_TIMEOUT = 10.0
# The most requests that one call has in flight, because each may need a thread.
WINDOW = 128

# What a job does, and the job.
Work = tuple[str, Callable[[float], Awaitable[object]]]


class Background:
    def __init__(self, runtime: Runtime, timeout: float) -> None:
        self._runtime, self._timeout = runtime, max(timeout, _MIN_TIMEOUT)
        self._pending: set[Any] = set()

    def start(self, what: str, job: Callable[[float], Awaitable[object]]) -> Any:
        """Runs a job, which gets its deadline and may be repeated. Returns the event of its end."""
        return self._start_in_turn(deque([(what, job)]))

    def start_all(self, jobs: Sequence[Work]) -> list[Any]:
        """Like `start`, with a limited number at a time. All have ended once the events are set."""
        lanes = range(min(len(jobs), WINDOW))
        return [self._start_in_turn(deque(jobs[lane::WINDOW])) for lane in lanes]

    async def attempt(self, what: str, job: Callable[[float], Awaitable[object]]) -> None:
        """Runs a job as a step of another one."""
        try:
            await job(monotonic() + self._timeout)
        except Exception as error:
            is_expected = isinstance(error, LarderError)
            _log.warning("could not %s: %s", what, error, exc_info=not is_expected)

    def _start_in_turn(self, jobs: deque[Work]) -> Any:
        done = self._runtime.Event()

        async def run() -> None:
            while jobs:
                await self.attempt(*jobs[0])
                jobs.popleft()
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
