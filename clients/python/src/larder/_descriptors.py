"""Keeps gRPC from writing into the files and sockets of a forked child.

In a child, grpcio 1.76 closes the sockets of the parent, but still sends their next keepalive ping.
It would go to whatever has got the descriptor's number by then, such as a database connection or an
HTTP response. So the child fills those numbers with the null device.
"""

import os
import sys
from contextlib import suppress

_open_in_parent: list[int] = []
_has_uwsgi_hook = False


def note() -> None:
    """Notes the open descriptors before a fork."""
    with suppress(OSError):
        _open_in_parent[:] = map(int, os.listdir("/dev/fd"))


def plug() -> None:
    """Runs in the child, before it opens anything."""
    for number in _open_in_parent:
        try:
            os.fstat(number)
        except OSError:
            if (null := os.open(os.devnull, os.O_RDWR)) != number:
                os.dup2(null, number, inheritable=False)
                os.close(null)
    _open_in_parent.clear()


def is_uwsgi_master() -> bool:
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is not None and bool(uwsgi.worker_id() == uwsgi.mule_id() == 0)


def connected() -> None:
    """The master of uWSGI forks without Python's hooks, but has one of its own for the child."""
    global _has_uwsgi_hook
    if not is_uwsgi_master():
        return
    note()
    if not _has_uwsgi_hook:
        uwsgi = sys.modules["uwsgi"]
        _has_uwsgi_hook, earlier = True, getattr(uwsgi, "post_fork_hook", None)

        def after_fork() -> None:
            plug()
            if earlier:
                earlier()

        vars(uwsgi)["post_fork_hook"] = after_fork
