"""Scenarios of deadlines and timeouts.

The rule: a call returns by its deadline. The client's timeout counts neither the loader nor the
wait for another client. With deadlines of 100 ms, calls succeed again within 3 s after a ready node
is reachable. A slow transfer may use its whole deadline.
"""

import socket
import time
from collections.abc import Callable
from contextlib import contextmanager, suppress
from functools import partial

from driver import PENDING, Driver
from harness.relay import Relay
from harness.timeouts import eventually
from observer import HOUR_MS
from proxy import Stall
from stage import ATTEMPTS, LIMIT, Late, Stage, on_time, with_attempts

SHORT_DEADLINE_MS = 100
BUSY_DEADLINE_MS = 1000  # the most on a host where a healthy node misses the short deadline
RECOVERY = 3.0  # seconds
# A client that still uses one faulty node of three cannot have this many successes in a row.
STREAK = 6


def all_calls_end(driver: Driver, prefix: str) -> dict[str, list[str]]:
    """The deadline is 300 ms, and the client's timeout a minute. Returns the errors."""
    calls = {name: driver.begin(name, prefix, 300) for name in driver.ok("calls")}
    end, replies = time.monotonic() + 1.5, {}
    for name, call in calls.items():
        replies[name] = reply = call.poll(end - time.monotonic())
        on_time(reply != PENDING, f"{call.what} has not returned by its deadline")
        assert reply[0] == "error", call.describe(reply)
    return replies


def deadline_without_node(stage: Stage) -> None:
    """After HELD, an application would think that another process runs its job."""

    def step(driver: Driver, key: str) -> None:
        for name, reply in all_calls_end(driver, key).items():
            assert reply[2] != "HELD", f"{driver.name}: {name} got {' '.join(reply)}"

    with socket.socket() as closed:
        closed.bind((stage.nodes.address, 0))
        endpoint = f"{stage.nodes.address}:{closed.getsockname()[1]}"
        stage.each(with_attempts(step), stage.start({"LARDER_ENDPOINTS": endpoint}))


def deadline_without_reply(stage: Stage) -> None:
    def step(driver: Driver, key: str) -> None:
        driver.ok("incr", f"{key}opens-the-session")
        with Stall(stage.proxies[driver.name]):
            all_calls_end(driver, key)

    stage.use_proxies()
    stage.each(with_attempts(step))


def timeout_excludes_waits(stage: Stage) -> None:
    """A loader, the wait for its value and the wait for a lock all outlast the client's timeout."""

    def step(driver: Driver, key: str) -> None:
        driver.connect(timeout_ms=1000)
        release = stage.observer.lock(f"{key}lock")
        loader = driver.begin_load(f"{key}missing", HOUR_MS)
        on_time(loader.loader_begins(10), loader.describe(loader.poll()))
        # A waiter cannot know the loader's lease from its own.
        waiter = driver.begin_load(f"{key}missing", 500)
        waiter.loader_returns("second")
        locker = driver.begin("lock", key)
        waiter.poll(3)
        loader.loader_returns("first")
        release()
        for call, expected in (loader, ["first"]), (waiter, ["first"]), (locker, []):
            reply = call.result()
            on_time(reply == ["ok", *expected], call.describe(reply))

    stage.each(with_attempts(step))


def slow_transfer(stage: Stage) -> None:
    """A value needs two thirds of the timeout in each direction, so a second attempt fails."""
    value, seconds, timeout_ms = "0123456789" * 300_000, 6, 9000
    relay = Relay(stage.nodes.address, [stage.nodes.port(0, 0)])
    stage.stack.callback(relay.close)
    relay.bytes_per_second = len(value) // seconds
    stage.observer.set(stage.name, value)
    readers, writers = (stage.start({"LARDER_ENDPOINTS": relay.endpoint}) for _ in range(2))

    def step(reader: Driver, key: str) -> None:
        writer = writers[reader.name]
        for driver in reader, writer:
            driver.connect(timeout_ms=timeout_ms)
        reader.send("get", stage.name)
        writer.send("set", key, value)
        read, written = reader.receive(), writer.receive()
        on_time(read[0] == "ok", reader.describe(read))
        on_time(written[0] == "ok", writer.describe(written))
        assert read[1:] == [value], reader.describe(read)

    stage.each(with_attempts(step), readers)


def short_deadline_ms(driver: Driver, key: str) -> int:
    """Connects, and measures reads. The deadline is longer only if a busy host needs that."""
    durations = []
    for _ in range(2 * STREAK):
        begun = time.monotonic()
        driver.ok("get", key)
        durations.append(time.monotonic() - begun)
    needed_ms = round(4000 * max(durations[STREAK:]))
    return min(max(needed_ms, SHORT_DEADLINE_MS), BUSY_DEADLINE_MS)


def recovery_time(driver: Driver, key: str, deadline_ms: int = SHORT_DEADLINE_MS) -> float:
    """Reads with short deadlines. Returns the time of the first success of a streak."""
    streak, limit = [], time.monotonic() + 5 * RECOVERY
    while len(streak) < STREAK and time.monotonic() < limit:
        reply = driver.begin("get", key, deadline_ms).result()
        streak = [*streak, time.monotonic()] if reply[0] == "ok" else []
        if not streak:
            time.sleep(0.01)  # A call can fail at once.
    return streak[0] if streak else limit


def recover(stage: Stage, endpoints: Callable[[], str], fault: Callable) -> None:
    """Each driver has to recover from the fault in time, in one of several attempts.

    `fault(drivers)` is a context manager. It begins when a ready node is reachable.
    """
    late = list(stage.commands)
    for _ in range(ATTEMPTS):
        started = stage.start({"LARDER_ENDPOINTS": endpoints()})
        drivers = {name: started[name] for name in late}
        deadline_ms = max(stage.each(short_deadline_ms, drivers).values())
        with fault(drivers):
            begun = time.monotonic()
            ends = stage.each(partial(recovery_time, deadline_ms=deadline_ms), drivers)
        times = {name: end - begun for name, end in ends.items()}
        report = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in times.items())
        print(f"{stage.name}: calls of {deadline_ms} ms succeed after: {report}", flush=True)
        if not (late := [name for name in times if times[name] > RECOVERY]):
            return
    raise Late(f"calls with short deadlines have failed for more than {RECOVERY} s: {report}")


def leader_first(stage: Stage) -> str:
    nodes, leader = stage.nodes, stage.nodes.leader()
    return ",".join(nodes.fronts[(leader + step) % 3].endpoint for step in range(3))


@contextmanager
def silent(*relays: Relay):
    for relay in relays:
        relay.cut()
    try:
        yield
    finally:
        for relay in relays:
            relay.heal()


def short_deadlines_at_silent_node(stage: Stage) -> None:
    """The leader accepts connections, but its clients get no reply. The other nodes stay ready."""
    nodes = stage.nodes
    recover(stage, lambda: leader_first(stage), lambda _: silent(nodes.fronts[nodes.leader()]))


def short_deadlines_at_paused_node(stage: Stage) -> None:
    @contextmanager
    def fault(_drivers):
        leader = stage.nodes.leader()
        others = [ordinal for ordinal in range(3) if ordinal != leader]
        with stage.nodes.paused(leader):
            stage.nodes.leader(among=others)
            eventually("ready nodes", lambda: all(map(stage.nodes.ready, others)), LIMIT)
            yield

    recover(stage, lambda: leader_first(stage), fault)


def short_deadlines_behind_load_balancer(stage: Stage) -> None:
    """The clients know one address. They are idle while their node is cut off from its peers."""
    nodes = stage.nodes
    follower = (nodes.leader() + 1) % 3
    ports = [nodes.port((follower + step) % 3, 0) for step in range(3)]
    balancer = Relay(nodes.address, ports[:1])
    stage.stack.callback(balancer.close)

    def endpoints() -> str:
        balancer.forward_to(ports[:1])
        return balancer.endpoint

    def is_unready() -> bool:
        with suppress(AssertionError):
            return not nodes.ready(follower)
        return True

    @contextmanager
    def fault(_drivers):
        with nodes.cut_off(follower):
            eventually("the node to be unready", is_unready, LIMIT)
            balancer.forward_to(ports[1:])
            yield

    recover(stage, endpoints, fault)


def short_deadlines_after_outage(stage: Stage) -> None:
    """No node is reachable for 15 s of calls, in which the clients' backoff grows."""

    @contextmanager
    def fault(drivers: dict[str, Driver]):
        with silent(*stage.nodes.fronts):
            stage.each(recovery_time, drivers)
        yield

    recover(stage, lambda: leader_first(stage), fault)
