"""Whether gRPC works in the child of a fork.

grpcio prepares its threads for a fork, unless that is turned off. It skips the preparation while
another thread is in a call, and grpc.aio's poller thread never survives. In these cases a call in
the child would hang or crash, so the client refuses it with advice.
"""

import gc
import os
import threading
import time
import weakref
from typing import TYPE_CHECKING, Any

from . import _descriptors
from .errors import LarderError

if TYPE_CHECKING:
    from ._connection import Connection

# Seconds that a fork waits for the calls of other threads, such as the renewal of a lock or the
# listing of the shards. It gives up sooner on a stream or a waiting call, which may never end.
_MAX_DELAY, _SHORT_DELAY = 4.0, 0.5

CONNECTIONS: "weakref.WeakSet[Connection]" = weakref.WeakSet()
# Objects of the parent. Their destructors would call into gRPC.
INHERITED: list[object] = []
# Each has a method `interrupt`, which ends a watch that may begin again after the fork.
INTERRUPTIBLE: "weakref.WeakSet[Any]" = weakref.WeakSet()
# No call begins before this time, so that a fork finds a moment without calls.
paused_until = 0.0
_obstacle: str | None = None
_had_poller = False
# The process to which CONNECTIONS belong, and a mutex for each process that has looked at it.
_pid = os.getpid()
_mutexes: dict[int, threading.Lock] = {}


def check() -> None:
    """Raises if this process is a child in which gRPC does not work."""
    global _had_poller
    with _mutexes.setdefault(os.getpid(), threading.Lock()):
        if _pid != os.getpid():
            # The fork has run no hooks, so `threading` may still list the threads of the parent.
            _had_poller = _has_poller()
            _in_child()
    if _obstacle:
        raise LarderError(f"gRPC does not work in this forked process: {_obstacle}", "FORKED")


def _fork_support() -> bool | None:
    setting = os.environ.get("GRPC_ENABLE_FORK_SUPPORT")
    return setting.lower() in ("1", "true") if setting else None


def _has_thread(function: str) -> bool:
    return any(thread.name.endswith(f"({function})") for thread in threading.enumerate())


def _has_poller() -> bool:
    return _has_thread("_poll_wrapper")


def _skips_preparation() -> bool:
    if _fork_support() is not None:
        return False
    return any(
        connection.calls or connection.streams or connection.probes
        for connection in list(CONNECTIONS)
        if not connection.is_closed
    )


def _has_lasting_call() -> bool:
    return any(
        connection.streams or connection.calls and connection.purpose.waits
        for connection in list(CONNECTIONS)
        if not connection.is_closed
    )


def _before() -> None:
    global _had_poller, paused_until
    if _has_poller():
        gc.collect()  # The thread ends with the last channel, which is in a reference cycle.
    _had_poller = _has_poller()
    if CONNECTIONS:
        _descriptors.note()
    begun, has_interrupted = time.monotonic(), False
    paused_until = begun + _SHORT_DELAY
    # The thread that has served a stream is in gRPC for a moment longer.
    while _skips_preparation() or has_interrupted and _has_thread("managed_target"):
        for one in list(INTERRUPTIBLE):
            has_interrupted = True
            one.interrupt()
        # An event loop's calls cannot end while its thread waits here.
        delay = _SHORT_DELAY if _had_poller or _has_lasting_call() else _MAX_DELAY
        if time.monotonic() >= begun + delay:
            return
        time.sleep(0.002)


def _resume() -> None:
    global paused_until
    paused_until = 0.0


def _in_child() -> None:
    global _obstacle, _pid
    later = "make the first call after the fork, for example in gunicorn's post_fork hook"
    if _had_poller:
        _obstacle = f"the parent had an open asyncio client; close it first, or {later}"
    elif CONNECTIONS and _fork_support() is False:
        _obstacle = f"GRPC_ENABLE_FORK_SUPPORT is off; set it to 1, or {later}"
    elif _skips_preparation():
        _obstacle = f"the parent had an open watch or a call in progress; end it first, or {later}"
    INHERITED.extend((connection, list(connection.streams)) for connection in list(CONNECTIONS))
    CONNECTIONS.clear()
    INTERRUPTIBLE.clear()
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_descriptors.plug)
    os.register_at_fork(after_in_parent=_resume, after_in_child=_resume)
    os.register_at_fork(before=_before, after_in_child=_in_child)
