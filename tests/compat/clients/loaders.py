"""Scenarios of get_or_load.

The rule: a call runs its loader at most once, and returns every good value that it has. With an
option, it also loads while Larder is down.
"""

import time

import grpc
from driver import PENDING, Call, Driver
from harness.timeouts import TimedOut
from observer import HOUR_MS
from proxy import Hooks, Refusal, Refuse, Rpc
from stage import LIMIT, Stage, on_time, with_attempts


def begin_loader(driver: Driver, key: str, lease_ms: int = HOUR_MS, **options) -> Call:
    """Returns once the loader runs."""
    call = driver.begin_load(key, lease_ms, **options)
    if not call.loader_begins(LIMIT):
        assert call.poll() == PENDING, call.describe(call.poll())
        raise TimedOut(f"{call.what} has not run its loader in {LIMIT} s")
    return call


def finish(call: Call, value: str) -> None:
    """The call returns the value of the only run of its loader."""
    call.loader_returns(value)
    call.expect(f"ok {value}")
    assert call.loads() == 1, f"{call.what} has run its loader {call.loads()} times"


def invalidated_load(stage: Stage) -> None:
    """A load that began after the call is fresh enough for the caller, but must not be stored."""

    def step(driver: Driver, key: str) -> None:
        call = begin_loader(driver, key)
        stage.observer.delete(key)
        finish(call, "loaded")
        driver.expect(f"get {key}", "ok")

    stage.each(step)


def unstorable_value(stage: Stage) -> None:
    """The caller gets the value, and the next caller does not wait for the lease."""

    def step(driver: Driver, key: str) -> None:
        # Above the limit of a value, of a request, and of the keyspace.
        for keyspace, megabytes in ("default", 5), ("default", 10), ("small", 2):
            driver.connect(keyspace)
            finish(begin_loader(driver, f"{key}{megabytes}"), "x" * megabytes * 1_000_000)
            stage.observer.await_no_lease(f"{key}{megabytes}", keyspace)
            driver.expect(f"get {key}{megabytes}", "ok")

    def while_node_is_down(driver: Driver, key: str) -> None:
        proxy = stage.proxies[driver.name]
        driver.connect(timeout_ms=1000)
        call = driver.begin_load(key, HOUR_MS)
        on_time(call.loader_begins(10), call.describe(call.poll()))
        proxy.hooks = Refuse(grpc.StatusCode.UNAVAILABLE)
        finish(call, "loaded")

    stage.each(step)
    stage.use_proxies()
    stage.each(with_attempts(while_node_is_down))


def fail_to_refresh(stage: Stage, driver: Driver, key: str) -> None:
    stage.observer.set(key, "valid", ttl_ms=HOUR_MS // 2)
    call = begin_loader(driver, key, refresh_ms=HOUR_MS)
    call.loader_fails()
    call.expect("ok valid")
    assert call.loads() == 1, f"{call.what} has run its loader {call.loads()} times"
    driver.expect(f"get {key}", "ok valid")


def failed_refresh(stage: Stage) -> None:
    """The caller gets the value that is still valid, and the next caller may refresh it."""

    def step(driver: Driver, key: str) -> None:
        fail_to_refresh(stage, driver, key)
        stage.observer.await_no_lease(key)
        driver.expect(f"get {key}", "ok valid")

    stage.each(step)


def cancel_loader(stage: Stage, driver: Driver, key: str) -> None:
    if driver.can_cancel:
        call = begin_loader(driver, key)
        call.cancel()
        call.expect("error")
        stage.observer.await_no_lease(key)


def cancelled_loader(stage: Stage) -> None:
    stage.each(lambda driver, key: cancel_loader(stage, driver, key))


def slow_loader(stage: Stage) -> None:
    """The loader takes three leases. Its value is stored, and no other caller loads."""

    def step(driver: Driver, key: str) -> None:
        loader = begin_loader(driver, key, lease_ms=1000)
        waiters = [driver.begin_load(key, 1000) for _ in range(4)]
        for waiter in waiters:
            waiter.loader_returns("second")
        waiters[0].poll(3)
        finish(loader, "first")
        for waiter in waiters:
            reply = waiter.result()
            on_time(reply != ["ok", "second"], f"{driver.name}: the lease was not renewed")
            assert reply == ["ok", "first"], waiter.describe(reply)
        driver.expect(f"get {key}", "ok first")

    stage.each(with_attempts(step))


def outlast_lease(driver: Driver, key: str) -> None:
    """Another caller takes over. The first caller still gets its own value."""
    stuck = begin_loader(driver, key, lease_ms=200)
    finish(begin_loader(driver, key), "second")
    finish(stuck, "first")
    driver.expect(f"get {key}", "ok second")


def stuck_loader(stage: Stage) -> None:
    """The renewals end after ten leases."""
    stage.each(outlast_lease)


def fail_open(stage: Stage) -> None:
    """Only with the option does a call load while no node serves it."""

    def step(driver: Driver, key: str) -> None:
        proxy = stage.proxies[driver.name]
        finish(begin_loader(driver, f"{key}up", fail_open=True), "loaded")
        driver.expect(f"get {key}up", "ok loaded")
        proxy.hooks = Refuse(grpc.StatusCode.UNAVAILABLE)
        driver.connect(timeout_ms=500)
        closed, failing = (driver.begin_load(key, HOUR_MS, fail_open=on) for on in (False, True))
        failing.loader_fails()
        failing.expect("error NO LOADER")
        finish(begin_loader(driver, key, fail_open=True), "loaded")
        closed.expect("error")
        assert closed.loads() == 0, f"{closed.what} has loaded without the option"
        # A missing keyspace is a mistake, and no outage.
        proxy.hooks = Hooks()
        driver.connect("missing")
        mistaken = driver.begin_load(key, HOUR_MS, fail_open=True)
        mistaken.loader_returns("loaded")
        mistaken.expect("error NO NO_KEYSPACE")

    stage.use_proxies()
    stage.each(step)


class NoCommits(Hooks):
    """Like a cluster that still serves reads, but whose writes wait for a quorum in vain."""

    def before_request(self, rpc: Rpc) -> None:
        if rpc.asks_for_lease():
            time.sleep(1.2)
            raise Refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN", "UNKNOWN")


def lease_is_never_granted(stage: Stage) -> None:
    """That is an outage, and no wait for another loader."""

    def step(driver: Driver, key: str) -> None:
        stage.proxies[driver.name].hooks = NoCommits()
        driver.connect(timeout_ms=1000)
        closed = driver.begin_load(f"{key}closed", HOUR_MS)
        finish(begin_loader(driver, f"{key}open", fail_open=True), "loaded")
        closed.expect("error")

    stage.use_proxies()
    stage.each(step)
