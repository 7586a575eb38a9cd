"""One list of scenarios for the Rust, Python and Go client libraries, against real nodes.

    scenarios.py [--long] [--only SCENARIO]... NAME=COMMAND...

--long adds the scenarios in LONG_ONLY.

Each COMMAND starts a driver: a program that translates lines into calls of one library. All drivers
run at the same time against the same cluster, each with its own keys. For example:

    scenarios.py "python=python3 python_driver.py blocking" \
        "asyncio=python3 python_driver.py asyncio"

# The protocol

A driver reads one command per line from stdin, and writes and flushes one reply per command to
stdout. It exits with 0 at the end of stdin. Words are ASCII, and separated by one space. A line can
have 8 MiB. A reply is one of:

    ok [WORD...]
    error APPLIED REASON [MESSAGE...]

APPLIED is NO, YES or UNKNOWN, as the library's error reports it. REASON is the node's reason, such
as CONDITION_FAILED, or any word if no node has replied. A driver has no retry logic of its own.

`connect` comes first. The library finds the cluster in the environment variables LARDER_ENDPOINTS
(`host:port,...`, where a host can be a DNS name), LARDER_KEYS_DIR, LARDER_TLS_NAME and
LARDER_TOKEN. Every write uses the library's exactly-once session.

    connect KEYSPACE TIMEOUT_MS IDLE_MS   ok. Replaces the client. TIMEOUT_MS is the timeout of each
                                          call, and IDLE_MS the idle time of its session.
    get KEY                               ok VALUE, or only ok if the key is missing
    set KEY VALUE                         ok
    create KEY VALUE                      ok. A set if the key is absent, or CONDITION_FAILED.
    delete KEY                            ok true|false: whether the key existed
    incr KEY                              ok SUM. Adds 1.
    set-many VALUE KEY...                 ok. One batch of sets. Any failed set is the error.
    get-many KEY...                       ok VALUE... One batch of gets; `-` for a missing key.
    swap KEY OLD NEW                      ok true|false. A transaction: sets NEW if it finds OLD.
    scan PREFIX                           ok KEY...

Threads (or tasks) that share the client increment one key in a loop, also after errors:

    count-start KEY THREADS               ok
    count-progress                        ok SUCCEEDED: the number of increments so far
    count-stop                            ok SUCCEEDED DISTINCT FAILED. Waits for the threads.
                                          DISTINCT is the number of different sums returned.

A driver holds at most one lock for each NAME:

    lock NAME TTL_MS WAIT_MS              ok TOKEN, or HELD once WAIT_MS (also 0) have passed
    lock-cancel NAME TTL_MS AFTER_MS      ok. Waits for a lock that another client holds, and
                                          cancels the call after AFTER_MS: by its context, task or
                                          future. A blocking library uses its wait limit instead.
    lock-lost NAME                        ok true|false: whether the library has reported the loss
    lock-set NAME KEY VALUE               ok true|false. A transaction: if the lock is held, set.
    unlock NAME                           ok, or NOT_HELD

A driver has at most one watch, which it reads in the background:

    watch PREFIX                          ok, once the watch has begun. Replaces the earlier watch.
    watch-values                          ok VALUE... All changes so far, in order; `-` for a
                                          deletion. Or the error that has ended the watch.

Stampede protection:

    load KEY VALUE THREADS LOAD_MS        ok LOADS VALUE... Each thread calls get_or_load once. The
                                          loader returns VALUE, and may take LOAD_MS to let the
                                          calls overlap. LOADS counts its calls. Then follows the
                                          result of each thread.
    load-fail KEY                         ok. Calls get_or_load with a loader that fails, a lease of
                                          10 minutes, and expects the loader's error.
"""

import argparse
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / name) for name in ("foreign", "harness", "redis")]

from clusters import ROLE_TOKEN, Cluster, Installation, SecureShards, stopped  # noqa: E402
from driver import Driver  # noqa: E402
from relay import Relay  # noqa: E402
from timeouts import EXIT_CODE, eventually, is_timeout, verdict  # noqa: E402

LIMIT = 90.0  # seconds for each condition
HOUR_MS = 3_600_000  # a TTL that no scenario outlasts


class Stage:
    """What a scenario works with: the nodes, and a connected driver for each library."""

    def __init__(self, name: str, nodes: Installation, commands: dict[str, str], stack: ExitStack):
        self.name, self.nodes, self.commands, self.stack = name, nodes, commands, stack
        self.keyspace = "shop" if isinstance(nodes, SecureShards) else "default"
        self.drivers = self.start(nodes.variables)

    def start(self, variables: dict[str, str]) -> dict[str, Driver]:
        """Starts one more driver for each library."""
        drivers = {
            name: self.stack.enter_context(Driver(name, command, variables))
            for name, command in self.commands.items()
        }
        self.each(lambda driver, _: driver.connect(self.keyspace), drivers)
        return drivers

    def each(self, step: Callable[[Driver, str], object], drivers=None) -> dict:
        """Runs a step for all drivers at once. Each gets a key, which is also its prefix."""
        with ThreadPoolExecutor(len(self.commands)) as pool:
            steps = {
                name: pool.submit(step, driver, f"{self.name}/{name}/")
                for name, driver in (drivers or self.drivers).items()
            }
        errors = sorted(filter(None, (step.exception() for step in steps.values())), key=is_timeout)
        for error in errors[1:]:
            print(f"also: {error}")
        if errors:
            raise errors[0]
        return {name: step.result() for name, step in steps.items()}

    def expect(self, command: str, expected: str, drivers=None) -> None:
        """Sends a command to all drivers. `@` stands for the key of each."""
        self.each(lambda driver, key: driver.expect(command.replace("@", key), expected), drivers)


def await_changes(driver: Driver, expected: list[str]) -> None:
    def has_all() -> bool:
        reply = driver.ask("watch-values")
        return reply[0] == "error" or len(reply) > len(expected)

    eventually(f"{len(expected)} changes in the watch of {driver.name}", has_all, LIMIT)
    driver.expect("watch-values", " ".join(["ok", *expected]))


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


def await_loss(driver: Driver, key: str) -> None:
    eventually(
        f"{driver.name} to report the loss", lambda: driver.ok("lock-lost", key) == ["true"], LIMIT
    )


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


SCENARIOS: dict[type[Installation], list[Callable[[Stage], None]]] = {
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
    ],
    SecureShards: [tls_with_role, spread_keyspace],
}
LONG_ONLY = [many_threads, idle_session, no_node_replies, cut_off_behind_load_balancer]


def run(scenario: Callable, nodes: Installation, commands: dict[str, str]) -> Exception | None:
    begun, name = time.monotonic(), scenario.__name__
    try:
        with ExitStack() as stack:
            nodes.wait_ready()
            scenario(Stage(name, nodes, commands, stack))
    except Exception as error:
        print(f"{nodes.logs()}\n{traceback.format_exc()}{name}: {verdict(error)}", flush=True)
        return error
    print(f"{name}: {', '.join(commands)} pass ({time.monotonic() - begun:.1f} s)", flush=True)
    return None


def main() -> int:
    names = [scenario.__name__ for scenarios in SCENARIOS.values() for scenario in scenarios]
    parser = argparse.ArgumentParser()
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--only", action="append", choices=names)
    parser.add_argument("drivers", nargs="+", metavar="NAME=COMMAND")
    arguments = parser.parse_args()
    commands = dict(driver.split("=", 1) for driver in arguments.drivers)
    skipped = [] if arguments.long else [scenario.__name__ for scenario in LONG_ONLY]
    wanted = arguments.only or [name for name in names if name not in skipped]
    results = []
    for kind, scenarios in SCENARIOS.items():
        if chosen := [scenario for scenario in scenarios if scenario.__name__ in wanted]:
            with (
                tempfile.TemporaryDirectory(prefix="larder-scenarios-") as home,
                kind(os.environ["LARDER_BIN"], Path(home)) as nodes,
            ):
                nodes.begin()
                results += [run(scenario, nodes, commands) for scenario in chosen]
    errors = list(filter(None, results))
    if not errors:
        return 0
    return EXIT_CODE if all(map(is_timeout, errors)) else 1


if __name__ == "__main__":
    # Ends the nodes and the drivers, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    sys.exit(main())
