"""The connections and the session that the keyspaces of one client share."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from ._calls import Caller
from ._runtime import Runtime
from ._session import Session
from ._settings import Settings
from .errors import LarderError


class Cluster:
    def __init__(self, settings: Settings, runtime: Runtime) -> None:
        self.runtime, self.timeout = runtime, settings.timeout
        self.calls = Caller(settings, runtime)
        # A node limits the calls on a connection. Calls that wait have a connection of their own,
        # so they cannot keep out the write that they wait for.
        self.waiting = Caller(settings, runtime)
        # A node without a leader is not ready, but serves local reads.
        self.local = Caller(settings, runtime, health=False)
        self.session = Session(self.calls)
        # Releases each lock that is held.
        self.releases: set[Callable[[], Awaitable[None]]] = set()

    def deadline(self) -> float:
        return monotonic() + self.timeout

    async def write(self, method: str, request: Any) -> Any:
        return await self.session.write(method, request, self.deadline())

    async def close(self) -> None:
        try:
            for release in list(self.releases):
                with suppress(LarderError):
                    await release()
            await self.session.close()
        finally:
            for caller in self.calls, self.waiting, self.local:
                await caller.pool.close()
