"""Scenarios of the callers that share a load.

The rule: a load's value or error goes to all callers of its client that asked before it began, and
to no caller that may have seen an invalidation since.
"""

import statistics
import threading

from driver import PENDING, Call, Driver
from harness.timeouts import eventually
from loaders import begin_loader, finish
from observer import HOUR_MS
from proxy import Hooks, Rpc
from stage import LIMIT, Stage, on_time, with_attempts

CALLERS = 8
MISSES = 2000
MAX_COST = 3.0


class Requests(Hooks):
    """Counts the reads of a key that the node has answered, and the requests for its lease."""

    def __init__(self, key: str):
        self.key, self.mutex = key.encode(), threading.Lock()
        self.reads = self.leases = 0

    def before_request(self, rpc: Rpc) -> None:
        with self.mutex:
            self.leases += self.key in rpc.request and rpc.asks_for_lease()

    def before_reply(self, rpc: Rpc) -> None:
        with self.mutex:
            self.reads += self.key in rpc.request and rpc.method == "Get"


def begin_callers(stage: Stage, driver: Driver, key: str, **options) -> list[Call]:
    """Returns once all have missed the key."""
    requests = stage.proxies[driver.name].hooks = Requests(key)
    calls = [driver.begin_load(key, HOUR_MS, **options) for _ in range(CALLERS)]
    eventually("the reads", lambda: requests.reads >= CALLERS, LIMIT)
    on_time(requests.leases < CALLERS / 2, f"{driver.name}: {requests.leases} waits at the node")
    return calls


def await_loader(calls: list[Call]) -> Call:
    return eventually("a loader", lambda: [call for call in calls if call.loads()], LIMIT)[0]


def expect_one_load(calls: list[Call], expected: str) -> None:
    for call in calls:
        call.expect(expected)
    loads = sum(call.loads() for call in calls)
    on_time(loads == 1, f"{calls[0].what} has run {loads} times for {len(calls)} callers")


def shared_error(stage: Stage) -> None:
    def step(driver: Driver, key: str) -> None:
        release = stage.observer.lease(key)
        calls = begin_callers(stage, driver, key)
        release()
        await_loader(calls)
        for call in calls:
            call.loader_fails()
        expect_one_load(calls, "error NO LOADER")
        finish(begin_loader(driver, key), "recovered")

    stage.use_proxies()
    stage.each(with_attempts(step))


def callers_before_and_after_invalidation(stage: Stage) -> None:
    """The early callers share the old value, which is not stored. The late ones share a new one."""

    def step(driver: Driver, key: str) -> None:
        release = stage.observer.lease(key)
        early = begin_callers(stage, driver, key)
        release()
        await_loader(early)
        stage.observer.delete(key)
        late = begin_callers(stage, driver, key)
        # In this order, because an early caller that wakes late may take the newer value.
        for calls, value in (early, "old"), (late, "new"):
            for call in calls:
                call.loader_returns(value)
            expect_one_load(calls, f"ok {value}")
        stage.observer.await_no_lease(key)
        driver.expect(f"get {key}", "ok new")

    stage.use_proxies()
    stage.each(with_attempts(step))


def loader_gives_up(stage: Stage) -> None:
    """The error of a cancelled loader is its own, so another caller loads for the rest."""

    def step(driver: Driver, key: str) -> None:
        if driver.can_cancel:
            release = stage.observer.lease(key)
            calls = begin_callers(stage, driver, key)
            release()
            calls.remove(first := await_loader(calls))
            first.cancel()
            first.expect("error")
            for call in calls:
                call.loader_returns("second")
            expect_one_load(calls, "ok second")

    stage.use_proxies()
    stage.each(with_attempts(step))


def bounded_wait(stage: Stage) -> None:
    """The bound ends the wait for another process without a load, but not one in this process."""

    def step(driver: Driver, key: str) -> None:
        release = stage.observer.lease(key)
        bounded = driver.begin_load(key, HOUR_MS, fail_open=True, max_wait_ms=700)
        reply = bounded.poll(2)
        on_time(reply[:3] == ["error", "NO", "MAX_WAIT"], bounded.describe(reply))
        assert bounded.loads() == 0, f"{bounded.what} has loaded at its bound"
        release()
        loader = begin_loader(driver, key)
        patient = driver.begin_load(key, HOUR_MS, max_wait_ms=700)
        on_time(patient.poll(1) == PENDING, patient.describe(patient.poll()))
        finish(loader, "slow")
        on_time(patient.result() == ["ok", "slow"], patient.describe(patient.result()))

    stage.each(with_attempts(step))


def load_many(stage: Stage) -> None:
    """One query loads the free keys, which are stored before the call waits for the taken one."""

    def step(driver: Driver, key: str) -> None:
        driver.connect()
        keys = [key + name for name in ("cached", "free1", "taken", "free2", "none")]
        stage.observer.set(keys[0], "hit")
        stage.observer.lease(keys[2])
        call = driver.begin_load_many(keys)
        assert call.loader_begins(LIMIT), call.describe(call.poll())
        call.loader_returns("loaded")
        for name in "free1", "free2", "none":
            stage.observer.await_no_lease(key + name)
        assert call.poll() == PENDING, call.describe(call.poll())
        stage.observer.set(keys[2], "rival")
        call.expect("ok hit loaded rival loaded -")
        driver.expect(f"get-many {' '.join(keys)}", "ok hit loaded rival loaded -")
        queries = driver.ok("loaded-keys", call.id)
        on_time(queries == [f"{key}free1,{key}free2,{key}none"], f"{driver.name}: {queries}")
        failing = driver.begin_load_many([keys[0], f"{key}failing"])
        failing.loader_fails()
        failing.expect("error NO LOADER")
        stage.observer.await_no_lease(f"{key}failing")
        driver.expect("stats", "ok 2 5 2 1")

    stage.each(with_attempts(step))


def many_misses(stage: Stage) -> None:
    """Thousands of misses at once cost little more than get and set by hand, and none fails."""

    def step(driver: Driver, key: str) -> None:
        times: dict[str, list[int]] = {"by-hand": [], "loading": []}
        for way in [*times] * 2:
            prefix = f"{key}{way}{len(times[way])}/"
            times[way].append(int(driver.ok("misses", prefix, MISSES, way)[0]))
        by_hand, loading = map(statistics.median, times.values())
        figures = f"{driver.name}: {loading:.0f} ms, by hand {by_hand:.0f} ms"
        print(f"{stage.name}: {figures}: {loading / by_hand:.2f}")
        on_time(loading <= MAX_COST * by_hand, figures)

    # One after the other, so that each has the CPUs.
    for name, driver in stage.drivers.items():
        stage.each(with_attempts(step), {name: driver})
