"""Binds connections and sessions to a process, and for asyncio to an event loop.

A client may be created at import, and then be used in forked workers, or in a new event loop for
each request. Each of them gets a `Cluster` of its own. A child never uses the one of its parent: it
would repeat the parent's sequence numbers, and lose writes. Servers such as uWSGI fork without
Python's hooks, so each call compares the id of the process.
"""

import asyncio
import atexit
import os
import weakref
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from . import _fork
from ._cluster import Cluster
from ._near_entries import Entries
from ._runtime import Asyncio, blocking_runtime, run
from ._settings import Settings
from ._stats import Counters
from ._status import closed

# Seconds that the exit of a process waits for locks and leases to be freed.
_EXIT_TIMEOUT = 2.0


@dataclass
class _State:
    """What a client has in one process."""

    pid: int
    # By event loop.
    clusters: dict[Any, Cluster] = field(default_factory=dict)
    near: dict[Entries, str] = field(default_factory=dict)
    counters: Counters = field(default_factory=Counters)
    # Lets the threads of a child agree on its state, without a mutex that a fork could inherit.
    children: dict[int, "_State"] = field(default_factory=dict)


class Binding:
    def __init__(self, settings: Settings, *, blocking: bool) -> None:
        self._settings, self._blocking = settings, blocking
        self._loop: Callable[[], Any] = (lambda: None) if blocking else asyncio.get_running_loop
        self._state = _State(os.getpid())
        self._is_closed = False
        _BINDINGS.add(self)

    def cluster(self) -> Cluster:
        """The cluster of the caller's process and event loop."""
        cluster = self._state.clusters.get(self._loop())
        return cluster if cluster and cluster.pid == os.getpid() else self._bind()

    def counters(self) -> Counters:
        return self._own_state().counters

    def _own_state(self) -> _State:
        state, pid = self._state, os.getpid()
        if state.pid != pid:
            _fork.INHERITED.append(state)
            self._state = state = state.children.setdefault(pid, _State(pid))
        return state

    def _bind(self) -> Cluster:
        if self._is_closed:
            raise closed()
        _fork.check()
        state = self._own_state()
        clusters, near = state.clusters, state.near
        if self._blocking:
            return clusters.setdefault(None, Cluster(self._settings, blocking_runtime(), near))
        for loop in list(clusters):
            if loop.is_closed() and (ended := clusters.pop(loop, None)):
                ended.forget()
        cluster = clusters[self._loop()] = Cluster(self._settings, Asyncio(), near)
        # It also keeps the cluster alive, whose channels the garbage collector would close first.
        dropped = weakref.finalize(self, _close_soon, self._loop(), cluster)
        dropped.atexit = False
        cluster.finalizer, cluster.forget = _close_with_loop(cluster), dropped.detach
        with suppress(StopIteration):
            cluster.finalizer.asend(None).send(None)
        return cluster

    async def close(self) -> None:
        """The clusters of other event loops close with their loops."""
        self._is_closed, state = True, self._own_state()
        clusters, state.clusters = state.clusters, {}
        if cluster := clusters.get(self._loop()):
            await cluster.close()
            if cluster.finalizer:
                await cluster.finalizer.aclose()

    def disown(self) -> None:
        """A child in a new namespace may have the id of its parent."""
        self._state.pid = 0
        self._state.children.clear()
        for cluster in self._state.clusters.values():
            cluster.pid = 0

    def finish_cleanup(self, deadline: float) -> None:
        if cluster := self._own_state().clusters.get(None):
            run(cluster.background.finish(deadline))


def _close_soon(loop: asyncio.AbstractEventLoop, cluster: Cluster) -> None:
    """Closes the cluster of a client that was dropped. This may run in any thread."""
    if not cluster.is_inherited:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(cluster.runtime.spawn, cluster.close)


async def _close_with_loop(cluster: Cluster) -> AsyncGenerator[None, None]:
    """An event loop has no hook for its end, but it closes the async generators that are open."""
    try:
        yield
    finally:
        if not cluster.is_inherited:
            await cluster.close()
            cluster.forget()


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
