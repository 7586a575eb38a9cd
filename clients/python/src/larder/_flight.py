"""What the callers of one client share while a key is missing: one request, and one load.

The request for the value or the lease runs in the background and is never cancelled, because only
its reply has the lease's token. The lease goes to any caller that still waits, which then runs its
own loader. If that caller gives up, another one does the same.

An outcome counts only for the callers that asked before its request was sent, or its load began.
A later caller may have seen an invalidation that the outcome lacks. All such callers share the next
request and the next load, so none waits for more than two loads.
"""

import math
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any

from ._fill_lease import FillLease
from ._pace import Pace
from .errors import LarderError, Unavailable
from .operations import value_of
from .v1 import cache_pb2 as pb

if TYPE_CHECKING:
    from ._cluster import Cluster

# Seconds that one request waits at the node.
_REQUEST_TIMEOUT = 5.0


@dataclass(frozen=True)
class Outcome:
    """It has neither a value nor an error if the loader of many keys has left this one out."""

    as_of: float
    value: bytes | None = None
    error: Exception | None = None
    traceback: TracebackType | None = None


class Waiter:
    """A call that has joined flights. The mutex of `Flights` guards `changed`."""

    def __init__(self, woken: Any) -> None:
        # The event that each change sets, and the flights that have changed.
        self.woken = woken
        self.changed: set[Flight] = set()


class Flight:
    """The mutex of `Flights` guards all fields."""

    def __init__(self, keyspace: str, key: bytes) -> None:
        self.keyspace, self.key = keyspace, key
        self.callers: set[Waiter] = set()
        self.outcome: Outcome | None = None
        self.is_requesting = False
        # Whether a request has waited in vain, so that the next one will probably wait too.
        self.has_waited = False
        # Granted, and not yet taken by a caller.
        self.lease: FillLease | None = None
        # The caller that loads, and when the others stop waiting for it.
        self.loader: Waiter | None = None
        self.loader_until = -math.inf
        # When the first request failed since the last reply, and the error of a later one.
        self.failing_since = math.inf
        self.failure: LarderError | None = None

    def is_loading(self, now: float) -> bool:
        return now < self.loader_until

    def publish(self, outcome: Outcome | None) -> None:
        if outcome and (self.outcome is None or self.outcome.as_of <= outcome.as_of):
            self.outcome = outcome
        for caller in self.callers:
            caller.changed.add(self)
            caller.woken.set()


class Flights:
    def __init__(self) -> None:
        self.mutex = threading.Lock()
        # A flight lives as long as its callers and its request.
        self._flights: dict[tuple[str, bytes], Flight] = {}
        # By shard.
        self._paces: dict[int, Pace] = {}

    def __len__(self) -> int:
        return len(self._flights)

    @contextmanager
    def joined(
        self, cluster: "Cluster", keyspace: str, keys: Iterable[bytes], caller: Waiter
    ) -> Iterator[list[Flight]]:
        flights, name = [], keyspace or "default"
        try:
            with self.mutex:
                for key in keys:
                    flights.append(self._flights.setdefault((name, key), Flight(keyspace, key)))
                    flights[-1].callers.add(caller)
            yield flights
        finally:
            # In the child of a fork, a thread of the parent may have left the mutex locked.
            for flight in [] if cluster.is_inherited else flights:
                self.leave(flight, caller)

    def changes(self, caller: Waiter) -> set[Flight]:
        """The flights that have changed since the caller last asked."""
        with self.mutex:
            caller.woken.clear()
            changed, caller.changed = caller.changed, set()
        return changed

    def leave(self, flight: Flight, caller: Waiter | None) -> None:
        """The last caller that leaves ends a lease that no caller has taken."""
        with self.mutex:
            if caller:
                flight.callers.discard(caller)
            if flight.callers:
                return
            unwanted, flight.lease = flight.lease, None
            name = flight.keyspace or "default", flight.key
            if not flight.is_requesting and self._flights.get(name) is flight:
                del self._flights[name]
        if unwanted:
            unwanted.end()

    def request(self, cluster: "Cluster", flight: Flight, fill: pb.Fill) -> None:
        """Asks for the value or the lease. The caller has set `is_requesting`."""
        request = pb.GetRequest(key=flight.key, keyspace=flight.keyspace, fill=fill)
        job = partial(self._request, cluster, flight, request)
        cluster.background.start(f"get the lease of {flight.key!r}", job)

    async def _request(
        self, cluster: "Cluster", flight: Flight, request: pb.GetRequest, _: float
    ) -> None:
        shard = cluster.placement.shard_of(flight.keyspace, flight.key)
        pace = self._paces.get(shard) or self._paces.setdefault(shard, Pace(cluster.runtime))
        if not flight.has_waited:
            await pace.begin(flight)
        sent, lease, outcome, failure = monotonic(), None, None, None
        try:
            if flight.callers:
                response = await cluster.call_waiting("Get", request, sent + _REQUEST_TIMEOUT)
                cluster.breaker.replied(flight.keyspace, flight.key)
                if response.fill_token:
                    lease = FillLease(cluster, request, response.fill_token)
                else:
                    outcome = Outcome(sent, value_of(response))
        except Unavailable as error:
            flight.has_waited = True
            # With this reason, the node says that another client is still loading.
            failure = None if error.reason == "DEADLINE_EXCEEDED" else error
        except Exception as error:
            outcome = Outcome(monotonic(), None, error, error.__traceback__)
        finally:
            pace.end(flight)
        with self.mutex:
            flight.is_requesting, flight.lease = False, lease
            if failure is None:
                flight.failing_since, flight.failure = math.inf, None
            elif flight.failing_since == math.inf:
                flight.failing_since = monotonic()
            else:
                flight.failure = failure
            flight.publish(outcome)
        self.leave(flight, None)
