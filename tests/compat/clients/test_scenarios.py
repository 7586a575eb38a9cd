"""One list of scenarios for the Rust, Python and Go client libraries, against real nodes.

--exhaustive adds the scenarios in EXHAUSTIVE_ONLY. This file has the scenarios of failing nodes,
and lists those of the other files.

A driver is a program that translates lines into calls of one library. driver.py defines the lines.
All drivers run at the same time against the same cluster, each with its own keys. $DRIVERS selects
among python, asyncio, go and rust. This runs one scenario for one driver:

    DRIVERS=go tests/pytest -k 'test_scenario and locks'
"""

import os
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path

import cancellation
import deadlines
import grpc
import holders
import loaders
import methods
import near
import outages
import pytest
import sharing
import streams
from clusters import (
    ROLE_TOKEN,
    Cluster,
    Fixture,
    SecureShards,
    SingleNode,
    TwoShards,
    stopped,
)
from driver import Driver
from harness import tools
from harness.fixtures import directory, new_nodes
from harness.relay import Relay
from harness.timeouts import eventually
from observer import HOUR_MS
from proxy import Hooks, Refusal, Rpc
from stage import LIMIT, Stage, await_changes, await_loss
from workspace import CARGO, COMPILING, copy, publish

pytestmark = COMPILING

RUST_DRIVER = "tests/compat/clients/rust_driver"


def await_increments(driver: Driver, _key: str, count: int = 100) -> None:
    goal = int(driver.ok("count-progress")[0]) + count
    eventually(
        f"increments of {driver.name}", lambda: int(driver.ok("count-progress")[0]) >= goal, LIMIT
    )


def stop_counting(driver: Driver, key: str) -> int:
    """Checks that each increment has succeeded, and was applied once. Returns their number."""
    succeeded, distinct, failed = map(int, driver.ok("count-stop"))
    assert failed == 0, f"{driver.name}: {failed} increments failed"
    assert distinct == succeeded, f"{driver.name}: {succeeded} increments, {distinct} sums"
    driver.expect(f"get {key}", f"ok {succeeded}")
    return succeeded


def operations(stage: Stage) -> None:
    for command, expected in [
        ("get @a", "ok"),
        ("create @a 1", "ok"),
        ("create @a 2", "error NO CONDITION_FAILED"),
        ("incr @a", "ok 2"),
        ("swap @a 1 x", "ok false"),
        ("swap @a 2 x", "ok true"),
        ("incr @a", "error NO NOT_A_NUMBER"),
        ("set-many y @b @c", "ok"),
        ("get-many @a @missing @c", "ok x - y"),
        ("delete @b", "ok true"),
        ("delete @b", "ok false"),
    ]:
        stage.expect(command, expected)
    stage.each(lambda driver, key: driver.expect(f"scan {key}", f"ok {key}a {key}c"))
    stage.expect("connect missing 60000 600000", "ok")
    stage.expect("set @ 1", "error NO NO_KEYSPACE")


def wrong_type_after_lost_attempt(stage: Stage) -> None:
    """The session stores the refusal, so it also describes an earlier attempt."""

    class BreakOnce(Hooks):
        def before_request(self, rpc: Rpc) -> None:
            if rpc.method == "Increment":
                self.before_request = lambda _: None
                raise Refusal(grpc.StatusCode.UNAVAILABLE)

    def step(driver: Driver, key: str) -> None:
        stage.observer.prepare(key)
        stage.proxies[driver.name].hooks = BreakOnce()
        driver.expect(f"incr {key}list", "error NO WRONG_TYPE")

    stage.use_proxies()
    stage.each(step)


def large_value(stage: Stage) -> None:
    """The value exceeds gRPC's default limit of 4 MiB."""
    value = "0123456789" * 500_000
    stage.expect("watch @", "ok")
    stage.expect(f"set @ {value}", "ok")
    stage.expect("get @", f"ok {value}")
    stage.each(lambda driver, key: driver.expect(f"scan {key}", f"ok {key}"))
    stage.each(lambda driver, _: await_changes(driver, [value]))
    stage.expect("delete @", "ok true")


def many_threads(stage: Stage) -> None:
    """More threads write than a session keeps outcomes."""
    stage.expect("count-start @ 300", "ok")
    stage.each(lambda driver, key: await_increments(driver, key, 600))
    stage.each(stop_counting)


def locks(stage: Stage) -> None:
    """A lock outlives its TTL. Its holder is paused, loses the lock, and is fenced off."""
    rivals = stage.start(stage.nodes.variables)
    first = stage.each(lambda driver, key: int(driver.ok("lock", key, 3000, 0)[0]))
    stage.expect("lock @ 3000 4000", "error NO HELD", rivals)
    stage.expect("lock @ 3000 0", "error NO HELD", rivals)
    stage.expect("lock-lost @", "ok false")
    stage.expect("lock-set @ @ first", "ok true")
    with stopped([driver.process for driver in stage.drivers.values()]):
        second = stage.each(lambda rival, key: int(rival.ok("lock", key, 60000, 60000)[0]), rivals)
    assert all(second[name] > first[name] for name in first), f"tokens {first}, then {second}"
    stage.each(await_loss)
    stage.expect("lock-set @ @ late", "ok false")
    stage.expect("get @", "ok first")
    stage.expect("unlock @", "error NO NOT_HELD")
    stage.expect("unlock @", "ok", rivals)


def waiter_gives_up(stage: Stage) -> None:
    """A place that stays in the queue would get the lock, and keep it for an hour."""
    waiters = stage.start(stage.nodes.variables)
    stage.each(lambda driver, key: driver.ok("lock", key, HOUR_MS, 0))
    stage.expect(f"lock @ {HOUR_MS} 300", "error NO HELD", waiters)
    stage.expect(f"lock-cancel @ {HOUR_MS} 500", "ok", waiters)
    stage.expect("unlock @", "ok")
    stage.each(lambda driver, key: driver.ok("lock", key, HOUR_MS, 30_000))


def get_or_load(stage: Stage) -> None:
    """All libraries load the same key, after a loader with a long lease has failed."""
    stage.expect("load-fail get_or_load", "ok")
    replies = stage.each(lambda driver, _: driver.ok("load get_or_load", driver.name, 16, 500))
    loaders = [name for name, (loads, *_) in replies.items() for _ in range(int(loads))]
    assert len(loaders) == 1, f"the value was loaded by {loaders}"
    assert all(reply[1:] == loaders * 16 for reply in replies.values()), replies


def idle_session(stage: Stage) -> None:
    stage.each(lambda driver, _: driver.connect(idle_ms=2000))
    stage.expect("incr @", "ok 1")
    stage.nodes.let_pass(3)
    stage.expect("incr @", "ok 2")


def session_expires_with_pending_write(stage: Stage) -> None:
    """A write is applied, and its reply is lost. A retry in a new session would apply it again."""
    nodes = stage.nodes
    stage.each(lambda driver, _: driver.connect(idle_ms=2000))
    stage.expect("incr @", "ok 1")

    def applied(driver: Driver, key: str) -> None:
        driver.send("incr", key)
        eventually(f"the write of {driver.name}", lambda: nodes.stored(key) == "2", LIMIT)

    try:
        for front in nodes.fronts:
            front.drops_replies = True
        stage.each(applied)
        for front in nodes.fronts:
            front.cut()
        nodes.let_pass(3)
    finally:
        for front in nodes.fronts:
            front.heal()
    for driver in stage.drivers.values():
        reply = driver.receive()
        assert reply[:2] == ["error", "UNKNOWN"], driver.describe(reply)
    stage.expect("incr @", "ok 3")


def no_node_replies(stage: Stage) -> None:
    """A write that was sent has an unknown outcome. One that was never sent is not applied."""
    newcomers = stage.start(stage.nodes.variables)
    stage.each(lambda driver, _: driver.connect(timeout_ms=3000))
    stage.each(lambda driver, key: eventually("a lock", lambda: driver.ok("lock", key, 3000, 0)))
    with stage.nodes.paused(0, 1, 2):
        stage.expect("incr @", "error UNKNOWN")
        stage.each(lambda driver, _: driver.connect(timeout_ms=500), newcomers)
        stage.expect("incr @unsent", "error NO", newcomers)
        stage.each(await_loss)
    stage.each(lambda driver, _: driver.connect())
    stage.expect("get @unsent", "ok")


def survive(stage: Stage, fault: AbstractContextManager) -> None:
    """Increments from 8 threads, a watch and a lock all continue while the fault lasts."""
    stage.expect("watch @", "ok")
    stage.each(lambda driver, key: driver.ok("lock", key, 30_000, 0))
    stage.expect("count-start @ 8", "ok")
    stage.each(await_increments)

    def carries_on(driver: Driver, key: str) -> str:
        begun = time.monotonic()
        await_increments(driver, key)
        count = stop_counting(driver, key)
        writes = time.monotonic() - begun
        await_changes(driver, [str(total) for total in range(1, count + 1)])
        # Some of these reads would reach the faulty node, if the client still used it.
        for _ in range(6):
            driver.expect(f"get {key}", f"ok {count}")
        driver.expect(f"lock-lost {key}", "ok false")
        driver.expect(f"unlock {key}", "ok")
        return f"{count} increments in {writes:.1f} s; done in {time.monotonic() - begun:.1f} s"

    with fault:
        for name, report in stage.each(carries_on).items():
            print(f"{stage.name}: {name}: {report}")


def start_at_leader(stage: Stage) -> int:
    """Lists the leader first, where the Rust client watches. Returns its ordinal."""
    nodes, leader = stage.nodes, stage.nodes.leader()
    endpoints = [nodes.fronts[(leader + step) % 3].endpoint for step in range(3)]
    stage.drivers = stage.start({"LARDER_ENDPOINTS": ",".join(endpoints)})
    return leader


def killed_node(stage: Stage) -> None:
    survive(stage, stage.nodes.killed(start_at_leader(stage)))


def paused_node(stage: Stage) -> None:
    survive(stage, stage.nodes.paused(start_at_leader(stage)))


def cut_off_node(stage: Stage) -> None:
    survive(stage, stage.nodes.cut_off(start_at_leader(stage)))


def cut_off_behind_load_balancer(stage: Stage) -> None:
    """The clients know one address, as with a Kubernetes Service, and begin at the faulty node."""
    nodes, leader = stage.nodes, stage.nodes.leader()
    ports = [nodes.port((leader + step) % 3, 0) for step in range(3)]
    balancer = Relay(nodes.address, ports[:1])
    stage.stack.callback(balancer.close)
    stage.drivers = stage.start({"LARDER_ENDPOINTS": balancer.endpoint})

    @contextmanager
    def fault():
        with nodes.cut_off(leader):
            balancer.forward_to(ports[1:])
            yield

    survive(stage, fault())


def rolling_restart(stage: Stage) -> None:
    @contextmanager
    def fault():
        for ordinal in range(3):
            stage.nodes.restart(ordinal)
        yield

    survive(stage, fault())


def tls_with_role(stage: Stage) -> None:
    stage.expect("incr @", "ok 1")
    stage.each(lambda driver, _: driver.connect("default"))
    stage.expect("set @ 1", "error NO PERMISSION_DENIED")
    variables = stage.nodes.variables
    by_token = {"LARDER_ENDPOINTS": variables["LARDER_ENDPOINTS"], "LARDER_TOKEN": ROLE_TOKEN}
    stage.expect("incr @", "ok 2", stage.start(by_token))
    misled = stage.start(variables | {"LARDER_KEYS_DIR": str(stage.nodes.other_authority())})
    stage.each(lambda driver, _: driver.connect("shop", timeout_ms=1000), misled)
    stage.expect("incr @", "error NO", misled)


def spread_keyspace(stage: Stage) -> None:
    keys = " ".join(f"@{number:02}" for number in range(40))
    stage.expect(f"set-many x {keys}", "ok")
    stage.expect(f"get-many {keys}", "ok" + " x" * 40)
    stage.each(lambda driver, key: driver.expect(f"scan {key}", "ok " + keys.replace("@", key)))
    stage.expect("watch @", "error NO CROSS_SLOT")
    stage.expect("watch {@}", "ok")
    stage.each(lambda driver, key: driver.ok("lock", f"{{{key}}}lock", 30_000, 0))
    stage.expect("lock-set {@}lock {@}a 1", "ok true")
    stage.expect("lock-set {@}lock elsewhere 1", "error NO CROSS_SLOT")
    stage.expect("delete {@}a", "ok true")
    stage.each(lambda driver, _: await_changes(driver, ["1", "-"]))
    stage.expect("load @loaded x 2 0", "ok 1 x x")
    stage.expect("count-start @counter 8", "ok")
    stage.each(await_increments)
    stage.each(lambda driver, key: stop_counting(driver, f"{key}counter"))


SCENARIOS: dict[type[Fixture], list[Callable[[Stage], None]]] = {
    Cluster: [
        operations,
        large_value,
        many_threads,
        locks,
        waiter_gives_up,
        get_or_load,
        idle_session,
        session_expires_with_pending_write,
        no_node_replies,
        killed_node,
        paused_node,
        cut_off_node,
        cut_off_behind_load_balancer,
        rolling_restart,
        deadlines.short_deadlines_at_silent_node,
        deadlines.short_deadlines_at_paused_node,
        deadlines.short_deadlines_behind_load_balancer,
        deadlines.short_deadlines_after_outage,
        near.near_cache_through_failover,
    ],
    SingleNode: [
        deadlines.deadline_without_node,
        deadlines.deadline_without_reply,
        deadlines.timeout_excludes_waits,
        deadlines.slow_transfer,
        methods.all_methods_have_calls,
        cancellation.cancel_at_each_rpc,
        cancellation.deadline_at_each_rpc,
        cancellation.cancel_in_new_client,
        cancellation.deadline_in_all_calls,
        cancellation.lose_each_reply,
        wrong_type_after_lost_attempt,
        loaders.invalidated_load,
        loaders.unstorable_value,
        loaders.failed_refresh,
        loaders.cancelled_loader,
        loaders.slow_loader,
        loaders.stuck_loader,
        loaders.fail_open,
        loaders.lease_is_never_granted,
        sharing.shared_error,
        sharing.callers_before_and_after_invalidation,
        sharing.loader_gives_up,
        sharing.bounded_wait,
        sharing.load_many,
        sharing.many_misses,
        outages.fail_open_on_healthy_cluster,
        outages.fail_open_on_slow_link,
        outages.fail_open_after_pause_of_client,
        near.near_cache_reads_own_writes,
        near.near_cache_with_lagging_watch,
        near.near_cache_limits_and_speed,
        holders.close_with_lock,
        holders.holder_is_told_first,
        streams.collections_in_range,
        streams.writes_during_scan,
        streams.many_watches,
        # It deletes the node's data.
        near.near_cache_through_restore,
    ],
    TwoShards: [outages.first_shard_is_killed, outages.second_shard_is_paused],
    SecureShards: [tls_with_role, spread_keyspace, streams.rotated_token],
}
EXHAUSTIVE_ONLY = [
    many_threads,
    idle_session,
    no_node_replies,
    cut_off_behind_load_balancer,
    deadlines.short_deadlines_at_paused_node,
    deadlines.short_deadlines_after_outage,
    cancellation.cancel_in_new_client,
    cancellation.deadline_in_all_calls,
    sharing.many_misses,
]


@pytest.fixture(scope="module")
def commands() -> Iterator[dict[str, str]]:
    """Builds the drivers. Yields their commands, by their names."""
    wanted = os.environ.get("DRIVERS", "python asyncio go rust").split()
    here = Path(__file__).resolve().parent
    python = [sys.executable, str(here / "python_driver.py")]
    found = {"python": [*python, "blocking"], "asyncio": [*python, "asyncio"]}
    with directory() as work:
        if "go" in wanted and not shutil.which("go"):
            tools.skip_check("scenarios for Go: go is not installed")
        elif "go" in wanted:
            found["go"] = [f"{work}/go-driver"]
            build = "go", "build", "-buildvcs=false", "-o", *found["go"]
            tools.output(*build, cwd=here / "go_driver")
        if "rust" in wanted:
            publish()
            copy(work, RUST_DRIVER)
            cargo = {"cwd": work / RUST_DRIVER, "env": os.environ | CARGO}
            client = "--git", CARGO["LARDER_GIT"], "larder-client"
            tools.output("cargo", "add", "--quiet", *client, **cargo)
            tools.output("cargo", "build", "--quiet", **cargo)
            found["rust"] = [f"{CARGO['CARGO_TARGET_DIR']}/debug/rust-driver"]
        yield {name: shlex.join(command) for name, command in found.items() if name in wanted}


@pytest.fixture(scope="module")
def nodes_of(binary: str) -> Iterator[Callable[[type[Fixture]], Fixture]]:
    """The scenarios of a kind share their nodes, which end when the next kind begins."""

    @lru_cache(maxsize=1)
    def begin(kind: type[Fixture]) -> Fixture:
        stack.close()
        nodes = stack.enter_context(new_nodes(binary, kind))
        nodes.begin()
        return nodes

    with ExitStack() as stack:
        yield begin


@pytest.mark.parametrize(
    ("kind", "scenario"),
    [
        pytest.param(kind, scenario, marks=[pytest.mark.exhaustive] * (scenario in EXHAUSTIVE_ONLY))
        for kind, scenarios in SCENARIOS.items()
        for scenario in scenarios
    ],
)
def test_scenario(kind: type[Fixture], scenario: Callable, commands: dict, nodes_of) -> None:
    nodes = nodes_of(kind)
    nodes.wait_ready()
    with ExitStack() as stack:
        scenario(Stage(scenario.__name__, nodes, commands, stack))
