"""Limits the requests for fill leases that a shard has to answer at once.

Thousands of them would delay the client's health checks and its stores, until it fails over from a
healthy node. A request that is old no longer counts, because it waits for another client's load.
"""

import threading
from time import monotonic

from ._runtime import Runtime
from ._values import MAX_SECONDS

_MAX_REQUESTS = 128
# Seconds.
_OLD = 1.0


class Pace:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._mutex = runtime, threading.Lock()
        # When each request began, the oldest first.
        self._begun: dict[object, float] = {}
        # Only the request that holds the turnstile waits for the end of another.
        self._turnstile, self._ended = runtime.Mutex(), runtime.Event()

    async def begin(self, request: object) -> None:
        await self._runtime.acquire(self._turnstile, MAX_SECONDS)
        try:
            self._ended.clear()
            with self._mutex:
                is_full = len(self._begun) >= _MAX_REQUESTS
                oldest, begun = next(iter(self._begun.items()), (None, 0.0))
            if is_full and not await self._runtime.wait(self._ended, begun + _OLD - monotonic()):
                self.end(oldest)
            with self._mutex:
                self._begun[request] = monotonic()
        finally:
            self._turnstile.release()

    def end(self, request: object) -> None:
        with self._mutex:
            has_counted = self._begun.pop(request, None) is not None
        if has_counted:
            self._ended.set()
