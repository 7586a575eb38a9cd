"""Binds connections and sessions to a process, and for asyncio to an event loop.

A client may be created at import, and then be used in forked workers, or in a new event loop for
each request. Each of them gets a `Cluster` of its own. A child never uses the one of its parent: it
would repeat the parent's sequence numbers, and lose writes.
"""

import asyncio
import atexit
import os
import weakref
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from . import _fork
from ._cluster import Cluster
from ._runtime import Asyncio, blocking_runtime, run
from ._settings import Settings
from ._status import closed

# Seconds that the exit of a process waits for locks and leases to be freed.
_EXIT_TIMEOUT = 2.0


class Binding:
    def __init__(self, settings: Settings, *, blocking: bool) -> None:
        self._settings, self._blocking = settings, blocking
        self._loop: Callable[[], Any] = (lambda: None) if blocking else asyncio.get_running_loop
        self._clusters: dict[Any, Cluster] = {}
        self._is_closed = False
        _BINDINGS.add(self)

    def cluster(self) -> Cluster:
        """The cluster of the caller's process and event loop."""
        return self._clusters.get(self._loop()) or self._bind()

    def _bind(self) -> Cluster:
        if self._is_closed:
            raise closed()
        _fork.check()
        if self._blocking:
            return self._clusters.setdefault(None, Cluster(self._settings, blocking_runtime()))
        for loop in list(self._clusters):
            if loop.is_closed():
                self._clusters.pop(loop, None)
        cluster = self._clusters[self._loop()] = Cluster(self._settings, Asyncio())
        cluster.finalizer = _close_with_loop(cluster)
        with suppress(StopIteration):
            cluster.finalizer.asend(None).send(None)
        return cluster

    async def close(self) -> None:
        """The clusters of other event loops close with their loops."""
        self._is_closed = True
        clusters, self._clusters = self._clusters, {}
        if cluster := clusters.get(self._loop()):
            await cluster.close()
            if cluster.finalizer:
                await cluster.finalizer.aclose()

    def disown(self) -> None:
        for cluster in self._clusters.values():
            cluster.is_inherited = True
        _fork.INHERITED.append(self._clusters)
        self._clusters = {}

    def finish_cleanup(self, deadline: float) -> None:
        if cluster := self._clusters.get(None):
            run(cluster.background.finish(deadline))


async def _close_with_loop(cluster: Cluster) -> AsyncGenerator[None, None]:
    """An event loop has no hook for its end, but it closes the async generators that are open."""
    try:
        yield
    finally:
        await cluster.close()


def _in_child() -> None:
    for binding in list(_BINDINGS):
        binding.disown()


def _at_exit() -> None:
    deadline = monotonic() + _EXIT_TIMEOUT
    for binding in list(_BINDINGS):
        binding.finish_cleanup(deadline)


_BINDINGS: weakref.WeakSet[Binding] = weakref.WeakSet()
atexit.register(_at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)
