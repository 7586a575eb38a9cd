"""The callers of one client that wait for the value of a key, or for the lease to load it.

They share their requests for the lease. A request runs in the background and is never cancelled,
because only its reply has the lease's token. The token goes to any caller that still waits.
"""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Any
from weakref import WeakValueDictionary

from .errors import LarderError

# Seconds after which a second request is sent, because the first one may be at a failed node.
_REQUEST_AGAIN = 1.5


class Waitlist:
    def __init__(self, mutex: threading.Lock) -> None:
        self._mutex = mutex
        self.callers = 0
        # The error of the latest request.
        self.error: LarderError | None = None
        self._token = 0
        self._requested_at = -math.inf
        self._replied: Any = None

    def next_reply(self, new_event: Callable[[], Any]) -> tuple[Any, bool]:
        """The event of the next reply, and whether the caller must send a request for it."""
        with self._mutex:
            if self._token:
                return self._replied, False
            if self._replied is None or self._replied.is_set():
                self._replied, self._requested_at = new_event(), -math.inf
            must_request = monotonic() - self._requested_at > _REQUEST_AGAIN
            if must_request:
                self._requested_at = monotonic()
            return self._replied, must_request

    def deliver(self, token: int, error: LarderError | None) -> int:
        """Wakes the callers. Returns the token if no caller is left to take it."""
        with self._mutex:
            self.error = error
            self._replied.set()
            if token and self.callers:
                # A key has one lease, so an earlier token has ended.
                self._token, token = token, 0
            return token

    def take_token(self) -> int:
        with self._mutex:
            token, self._token = self._token, 0
            return token


class Waitlists:
    def __init__(self) -> None:
        self._mutex = threading.Lock()
        # A list lives as long as its callers and its requests.
        self._lists: WeakValueDictionary[bytes, Waitlist] = WeakValueDictionary()

    @contextmanager
    def joined(self, name: bytes, end_lease: Callable[[int], object]) -> Iterator[Waitlist]:
        """The last caller that leaves ends a lease that no caller has taken."""
        with self._mutex:
            waitlist = self._lists.setdefault(name, Waitlist(self._mutex))
            if not waitlist.callers:
                waitlist.error = None
            waitlist.callers += 1
        try:
            yield waitlist
        finally:
            with self._mutex:
                waitlist.callers -= 1
                is_last = not waitlist.callers
            if is_last and (token := waitlist.take_token()):
                end_lease(token)
