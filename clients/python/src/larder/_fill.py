"""Stampede protection: one client loads a missing key, and the others wait for its value.

A call reads its keys, and joins the flight of each missing one (`_flight`). It then waits for an
outcome that is fresh enough, or for the lease to load the key itself. If the key is written or
deleted during the load, the lease has ended, and the value is returned but not stored.

A call with several keys loads those whose leases it gets, and only then waits for the others. A
node does not say that a lease is taken, so silence after the other replies counts as that.

Each lease takes a request of its own, and only a window of them is in flight. Once the first lease
is due for renewal, the call loads what it has before it asks for more. So it never holds more
leases than it can renew.
"""

import asyncio
import logging
import math
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

from ._background import WINDOW
from ._batch import Batch
from ._breaker import AWAY
from ._cluster import Cluster
from ._deadline import explicit_deadline
from ._fill_lease import FillLease, settle
from ._flight import Flight, Outcome, Waiter
from ._runtime import is_interruption
from ._stats import Counters
from ._values import Duration, milliseconds, seconds, ttl_ms
from .errors import BatchFailed, LarderError, OutcomeUnknown, Unavailable
from .operations import Get, value_of
from .v1 import cache_pb2 as pb

_log = logging.getLogger("larder")

# A lease is renewed this many times within its duration.
_RENEWALS = 3
# The renewals end after this many leases, so that a loader that hangs does not block the key.
_MAX_LEASES = 10
# The most seconds between the checks by which a waiting caller sees that the cluster is alive.
_CHECK_INTERVAL = 0.5
# With more flights than this, each caller checks less often, because waking up takes CPU time.
_CROWD = 250
# The least seconds of silence after which the other leases of a call count as taken.
_LEAST_SILENCE = 0.1
# The least seconds per key between two looks at all keys of a call, which only time may affect.
_PAUSE_PER_KEY = 5e-5

# The calls within whose loaders the present code runs, each with its task or thread. A task that a
# loader starts inherits the context, but may well wait for that loader.
_LOADERS: ContextVar[tuple[tuple[Waiter, object], ...]] = ContextVar("larder.loaders", default=())

Loader = Callable[[list[bytes]], Awaitable[Mapping[bytes, bytes]]]


@dataclass(frozen=True)
class FillOptions:
    fill: pb.Fill
    ttl_ms: int | None
    fail_open: bool
    max_wait: float


def fill_options(
    ttl: Duration | None,
    lease: Duration,
    refresh: Duration,
    fail_open: bool,
    max_wait: Duration | None,
) -> FillOptions:
    fill = pb.Fill(lease_ms=milliseconds(lease), refresh_ms=milliseconds(refresh))
    if fill.lease_ms < 1:
        raise ValueError(f"the lease is {lease}; give one above 0")
    if not (bound := math.inf if max_wait is None else seconds(max_wait)) > 0:
        raise ValueError(f"max_wait is {max_wait}; allow time for a request, or pass None")
    return FillOptions(fill, ttl_ms(ttl), fail_open, bound)


class _GetResponse(Get):
    def result(self, response: pb.GetResponse) -> Any:
        return response


class Fill:
    """One call of `get_or_load` or `get_or_load_many`."""

    def __init__(
        self, cluster: Cluster, keyspace: str, options: FillOptions, load: Loader, stats: Counters
    ) -> None:
        self._cluster, self._keyspace, self._options = cluster, keyspace, options
        self._load, self._stats = load, stats
        self._asked = monotonic()
        # When `max_wait` is used up. Loads in this process move it.
        self._bound = self._asked + options.max_wait
        # A value may be due for a refresh.
        self._values: dict[bytes, bytes] = {}
        self._missing: set[bytes] = set()
        # The keys whose shard has failed the first read.
        self._away: set[bytes] = set()

    async def values(self, keys: Sequence[bytes], *, may_lack: bool) -> dict[bytes, bytes]:
        """With `may_lack`, the result lacks a key that a loader has left out."""
        if not (wanted := await self._read(keys)):
            return self._values
        cluster, self._may_lack = self._cluster, may_lack
        self._waiter = Waiter(cluster.runtime.Event())
        self._requested: set[Flight] = set()
        # The flights that this call waits for, and those of them that wait for another process.
        self._pending: dict[Flight, None] = {}
        self._asking: dict[Flight, None] = {}
        # The flights with a request of this call, and those that wait for room among them.
        self._window: set[Flight] = set()
        self._queue: OrderedDict[Flight, None] = OrderedDict()
        # When the first of the taken leases is due for renewal.
        self._round_end = math.inf
        # The flights that this call will load, each with its lease unless Larder is down.
        self._taken: dict[Flight, FillLease | None] = {}
        with cluster.flights.joined(cluster, self._keyspace, wanted, self._waiter) as flights:
            try:
                await self._resolve(flights)
            except Exception:
                if self._missing:
                    raise
                _log.warning("could not refresh %r", wanted[0], exc_info=True)
            finally:
                self._finish({})
        return self._values

    def _limit(self) -> float:
        return min(self._bound, explicit_deadline() or math.inf)

    async def _read(self, keys: Sequence[bytes]) -> list[bytes]:
        """Returns the keys that are missing, or due for a refresh."""
        cluster, keyspace, wanted = self._cluster, self._keyspace, []
        shards = defaultdict(list)
        if self._options.fail_open:
            await cluster.placement.learn(keyspace, min(cluster.deadline(), self._bound))
        for key in keys:
            shards[cluster.placement.shard_of(keyspace, key)].append(key)
        for part in shards.values():
            if self._options.fail_open:
                get = partial(self._get, part)
                responses = await cluster.breaker.read(keyspace, part[0], get, self._limit())
            else:
                responses = await self._get(part, min(cluster.deadline(), self._bound))
            if responses is None:
                self._away.update(part)
                responses = [pb.GetResponse()] * len(part)
            for key, response in zip(part, responses, strict=True):
                if (value := value_of(response)) is None:
                    self._missing.add(key)
                    wanted.append(key)
                    continue
                self._values[key] = value
                if response.HasField("ttl_ms") and response.ttl_ms < self._options.fill.refresh_ms:
                    wanted.append(key)
        self._stats.hits += len(self._values)
        self._stats.misses += len(self._missing)
        return wanted

    async def _get(self, keys: list[bytes], deadline: float) -> list[pb.GetResponse]:
        cluster, keyspace = self._cluster, self._keyspace
        if len(keys) == 1:
            request = pb.GetRequest(key=keys[0], keyspace=keyspace)
            responses = [await cluster.calls.call("Get", request, deadline)]
        else:
            gets = list(map(_GetResponse, keys))
            try:
                responses = await Batch(cluster, keyspace, gets, "linearizable", deadline).execute()
            except BatchFailed as failed:
                raise next(one for one in failed.results if isinstance(one, LarderError)) from None
        cluster.breaker.replied(keyspace, keys[0])
        return responses

    async def _resolve(self, flights: list[Flight]) -> None:
        cluster, begun = self._cluster, monotonic()
        interval, load_at, look_at = min(cluster.timeout / 2, _CHECK_INTERVAL), math.inf, begun
        pending, asking = self._pending, self._asking
        pending.update(dict.fromkeys(flights))
        while True:
            changed: Iterable[Flight] = cluster.flights.changes(self._waiter)
            now, taken = monotonic(), len(self._taken)
            if now >= look_at or asking and now >= self._limit():
                changed = list(pending)
                look_at = now + max(interval, len(pending) * _PAUSE_PER_KEY)
            for flight in changed:
                self._step(flight, now)
            while self._queue and self._has_room(now):
                self._step(self._queue.popitem(last=False)[0], now)
            if len(self._taken) > taken:
                if not taken:
                    least = _CHECK_INTERVAL if self._queue else _LEAST_SILENCE
                    silence = min(max(now - begun, least), _CHECK_INTERVAL)
                    self._round_end = now + self._options.fill.lease_ms / 1000 / _RENEWALS
                load_at = min(now + silence, self._limit())
            if self._taken and (len(asking) == len(self._queue) or now >= load_at):
                await self._load_taken()
                begun = look_at = monotonic()
                load_at = self._round_end = math.inf
                continue
            if not pending:
                return
            if now >= (limit := self._limit() if asking else explicit_deadline() or math.inf):
                raise self._too_late(next(iter(asking or pending)).key)
            crowd = len(cluster.flights) / len(flights) / _CROWD
            end = min(now + interval * max(crowd, 1), limit, load_at)
            is_woken = await cluster.runtime.wait(self._waiter.woken, end - now)
            if not asking:
                self._bound += monotonic() - now
            elif not is_woken:
                for flight in asking.keys() - self._queue.keys():
                    cluster.breaker.check(self._keyspace, flight.key)

    def _has_room(self, now: float) -> bool:
        return len(self._window) < WINDOW and now < self._round_end

    def _step(self, flight: Flight, now: float) -> None:
        if flight not in self._pending:
            return
        if not self._waits_for(flight, now):
            del self._pending[flight]
        elif not flight.is_loading(now):
            self._asking[flight] = None
            return
        self._window.discard(flight)
        self._asking.pop(flight, None)
        self._queue.pop(flight, None)

    def _too_late(self, key: bytes) -> Unavailable:
        if (explicit_deadline() or math.inf) <= monotonic():
            message = f"the deadline passed while waiting for the load of {key!r}"
            return Unavailable(message, "DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED")
        message = (
            f"neither the value of {key!r} nor its fill lease came within max_wait "
            f"({self._options.max_wait:.3g} s); another process may be loading it, so try again"
        )
        return Unavailable(message, "MAX_WAIT", "DEADLINE_EXCEEDED")

    def _waits_for(self, flight: Flight, now: float) -> bool:
        """Takes the next step for a key. False once the key is settled, or this call's to load."""
        flights, key = self._cluster.flights, flight.key
        is_refresh, must_request = key not in self._missing, False
        # Only the caller that has asked for a refresh waits, and not for long.
        is_early = now < self._asked + 2 * _CHECK_INTERVAL
        with flights.mutex:
            if self._accepts(flight):
                pass
            elif flight.is_loading(now):
                if not is_refresh and (flight.loader, _task_or_thread()) in _LOADERS.get():
                    message = (
                        f"the loader of {key!r} asks for that key, and would wait for itself; "
                        "query the database there, or use another key"
                    )
                    raise LarderError(message, "RECURSIVE_LOAD", "INVALID_ARGUMENT")
                if not is_refresh:
                    return True
            elif flight.lease or self._goes_without_lease(flight, now):
                self._taken[flight], flight.lease = flight.lease, None
                lease = self._options.fill.lease_ms / 1000
                flight.loader, flight.loader_until = self._waiter, now + lease * _MAX_LEASES
                flight.publish(None)
                return False
            elif flight.is_requesting:
                if not is_refresh or is_early and flight in self._requested:
                    return True
            elif not (is_refresh and flight in self._requested):
                self._window.discard(flight)
                if self._has_room(now) and (is_early or not is_refresh or not self._requested):
                    flight.is_requesting = must_request = True
                elif is_early or not is_refresh:
                    self._queue[flight] = None
                    return True
        if must_request:
            self._window.add(flight)
            self._queue.pop(flight, None)
            self._requested.add(flight)
            flights.request(self._cluster, flight, self._options.fill)
        else:
            flights.leave(flight, self._waiter)
        return must_request

    def _accepts(self, flight: Flight) -> bool:
        """Takes the flight's outcome, if it is fresh enough for this call."""
        if (outcome := flight.outcome) is None or outcome.as_of <= self._asked:
            return False
        if outcome.error:
            if flight.key in self._missing:
                raise outcome.error.with_traceback(outcome.traceback)
        elif outcome.value is not None or self._may_lack:
            self._settle(flight.key, outcome.value)
        else:
            return False
        return True

    def _settle(self, key: bytes, value: bytes | None) -> None:
        self._missing.discard(key)
        if value is None:
            self._values.pop(key, None)
        else:
            self._values[key] = value

    def _goes_without_lease(self, flight: Flight, now: float) -> bool:
        """Whether Larder is down for this key. Without `fail_open`, that is raised."""
        if flight.key in self._away:
            return True
        if flight.key not in self._missing:
            return False
        fail_open, since, error = self._options.fail_open, flight.failing_since, flight.failure
        if (outage := self._cluster.breaker.outage(self._keyspace, flight.key)) and outage.error:
            if fail_open and (outage.is_away or outage.is_proven and now >= self._limit()):
                return True
            if outage.is_proven or not fail_open:
                since, error = outage.since, outage.error
        if error is None or now < max(since, self._asked) + self._cluster.timeout:
            return False
        if not fail_open and explicit_deadline() is None:
            raise type(error)(*error.args)
        return fail_open

    async def _load_taken(self) -> None:
        cluster, loaded = self._cluster, self._cluster.runtime.Event()
        keys = sorted(flight.key for flight in self._taken)
        leases = list(filter(None, self._taken.values()))
        if len(leases) < len(keys) and not self._is_away(keys[0]):
            _log.warning("loading %r without the cache, which does not reply", keys[0])
        begun = monotonic()
        self._stats.loads += 1
        try:
            if leases:
                cluster.runtime.spawn(partial(self._renew, keys[0], leases, loaded))
            values = await self._call_loader(keys)
        except Exception as error:
            self._stats.load_errors += 1
            # The caller's own deadline is no failure of the load.
            is_late = (explicit_deadline() or math.inf) <= monotonic()
            if not (is_late and isinstance(error, Unavailable | OutcomeUnknown)):
                self._finish(dict.fromkeys(keys, Outcome(begun, None, error, error.__traceback__)))
            raise
        except BaseException as cause:
            # In another caller, the same exception would end its thread or its task.
            if not is_interruption(cause):
                self._stats.load_errors += 1
                message = f"the loader of another caller has raised {cause!r} for {keys[0]!r}"
                aborted = LarderError(message, "LOAD_ABORTED", "ABORTED")
                self._finish(dict.fromkeys(keys, Outcome(begun, None, aborted)))
            raise
        finally:
            loaded.set()
            self._bound += monotonic() - begun
        for key in keys:
            self._settle(key, values.get(key))
        stores = self._finish({key: Outcome(begun, values.get(key)) for key in keys})
        end = min(cluster.deadline(), self._bound)
        if self._options.fail_open:
            end = min(end, monotonic() + AWAY)
        for stored in stores:
            await cluster.runtime.wait(stored, end - monotonic())

    async def _call_loader(self, keys: list[bytes]) -> Mapping[bytes, bytes]:
        token = _LOADERS.set((*_LOADERS.get(), (self._waiter, _task_or_thread())))
        try:
            return await self._load(keys)
        finally:
            # The garbage collector closes an abandoned coroutine in another context.
            with suppress(ValueError):
                _LOADERS.reset(token)

    def _is_away(self, key: bytes) -> bool:
        outage = self._cluster.breaker.outage(self._keyspace, key)
        return outage is not None and outage.is_away

    def _finish(self, outcomes: dict[bytes, Outcome]) -> list[Any]:
        """Stores or gives up each key that this call has taken. Returns the events of the end."""
        taken, self._taken = {} if self._cluster.is_inherited else self._taken, {}
        values = {key: outcome.value for key, outcome in outcomes.items()}
        leases = [(lease, values.get(flight.key)) for flight, lease in taken.items() if lease]
        events = settle(self._cluster, leases, self._options.ttl_ms)
        for flight in taken:
            with self._cluster.flights.mutex:
                if flight.loader is self._waiter:
                    flight.loader, flight.loader_until = None, -math.inf
                flight.publish(outcomes.get(flight.key))
            self._cluster.flights.leave(flight, self._waiter)
        return events

    async def _renew(self, key: bytes, leases: list[FillLease], loaded: Any) -> None:
        runtime, lease = self._cluster.runtime, min(one.seconds for one in leases)
        begun = min(one.granted_at for one in leases)
        due = begun + lease / _RENEWALS
        while not await runtime.wait(loaded, due - monotonic()):
            if monotonic() - begun >= lease * _MAX_LEASES:
                _log.warning("the loader of %r has run for %d leases", key, _MAX_LEASES)
                return
            due = monotonic() + lease / _RENEWALS
            for first in range(0, len(leases), WINDOW):
                if not loaded.is_set():
                    await runtime.gather([one.renew for one in leases[first : first + WINDOW]])


def _task_or_thread() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return threading.get_ident()
