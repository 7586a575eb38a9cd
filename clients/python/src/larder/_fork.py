"""Whether gRPC works in the child of a fork.

grpcio prepares its threads for a fork, unless that is turned off. Its older releases skip the
preparation while another thread is in a call, and grpc.aio's poller thread never survives. In these
cases a call in the child would hang or crash, so the client refuses it with advice.
"""

import gc
import os
import threading
import time
import weakref
from typing import TYPE_CHECKING

import grpc

from .errors import LarderError

if TYPE_CHECKING:
    from ._connection import Connection

# Seconds that a fork waits for the calls of other threads, such as the renewal of a lock.
_MAX_DELAY = 0.5
# The earliest release with which a fork during a call is tested.
_FORKS_DURING_CALLS = (1, 86)

CONNECTIONS: "weakref.WeakSet[Connection]" = weakref.WeakSet()
# Objects of the parent. Their destructors would call into gRPC.
INHERITED: list[object] = []
_obstacle: str | None = None
_had_poller = False


def check() -> None:
    """Raises if this process is a child in which gRPC does not work."""
    if _obstacle:
        raise LarderError(f"gRPC does not work in this forked process: {_obstacle}", "FORKED")


def _fork_support() -> bool | None:
    setting = os.environ.get("GRPC_ENABLE_FORK_SUPPORT")
    return setting.lower() in ("1", "true") if setting else None


def _has_poller() -> bool:
    return any(thread.name.endswith("(_poll_wrapper)") for thread in threading.enumerate())


def _skips_preparation() -> bool:
    version = tuple(map(int, grpc.__version__.split(".")[:2]))
    if _fork_support() is not None or version >= _FORKS_DURING_CALLS:
        return False
    return any(
        connection.calls or connection.streams or connection.is_probing
        for connection in list(CONNECTIONS)
        if not connection.is_closed
    )


def _before() -> None:
    global _had_poller
    if _has_poller():
        gc.collect()  # The thread ends with the last channel, which is in a reference cycle.
    _had_poller = _has_poller()
    end = time.monotonic() + _MAX_DELAY
    while _skips_preparation() and time.monotonic() < end:
        time.sleep(0.002)


def _in_child() -> None:
    global _obstacle
    later = "make the first call after the fork, for example in gunicorn's post_fork hook"
    if _had_poller:
        _obstacle = f"the parent had an open asyncio client; close it first, or {later}"
    elif CONNECTIONS and _fork_support() is False:
        _obstacle = f"GRPC_ENABLE_FORK_SUPPORT is off; set it to 1, or {later}"
    elif _skips_preparation():
        _obstacle = (
            "the parent had an open watch or a call in progress; upgrade grpcio to 1.86, set "
            f"GRPC_ENABLE_FORK_SUPPORT=1, or {later}"
        )
    INHERITED.extend((connection, list(connection.streams)) for connection in list(CONNECTIONS))
    CONNECTIONS.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before, after_in_child=_in_child)
