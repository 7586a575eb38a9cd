"""Scenarios in which a shard is down.

The rule: one trouble stays one trouble. Calls to other shards go on, and with `fail_open` the loads
of that shard go straight to their loader until it is back.
"""

import itertools
import threading
import time

from clusters import stopped
from driver import PENDING, Driver
from harness.timeouts import eventually
from observer import HOUR_MS
from proxy import Hooks, Rpc, Stall
from stage import LIMIT, Stage, on_time, with_attempts

AT_ONCE = 1.0  # seconds
AWAY = 3.0  # seconds without a reply, after which a shard is skipped
# More than the window of a session.
WRITES = 300


def load(driver: Driver, key: str, **options):
    call = driver.begin_load(key, HOUR_MS, fail_open=True, **options)
    call.loader_returns("loaded")
    return call


def shard_is_down(stage: Stage, shard: int) -> None:
    """Each client has met each shard before, as in any running service."""
    nodes, numbers = stage.nodes, itertools.count()

    def key_on(owner: int, prefix: str) -> str:
        return f"{prefix}{nodes.tag_on(owner, next(numbers))}"

    def warm_up(driver: Driver, key: str) -> None:
        for owner in 0, 1:
            load(driver, key_on(owner, key)).expect("ok loaded")
            driver.ok("incr", key_on(owner, key))

    def is_warm() -> bool:
        """A client opens its second session once it has listed the shards, in the background."""
        stage.each(warm_up)
        return nodes.sessions() >= sessions + 2 * len(stage.drivers)

    def writes_go_on(driver: Driver, key: str):
        stuck, healthy = key_on(shard, key), key_on(1 - shard, key)
        waiting = driver.begin("increment", stuck)
        for total in range(1, WRITES + 1):
            driver.expect(f"incr {healthy}", f"ok {total}")
        assert waiting.poll() == PENDING, waiting.describe(waiting.poll())
        return waiting, stuck

    def loads_skip_the_shard(driver: Driver, key: str) -> None:
        first = load(driver, key_on(shard, key))
        on_time(first.poll(15) == ["ok", "loaded"], first.describe(first.poll()))
        for _ in range(5):
            call = load(driver, key_on(shard, key))
            on_time(call.poll(AT_ONCE) == ["ok", "loaded"], call.describe(call.poll()))
        load(driver, healthy := key_on(1 - shard, key)).expect("ok loaded")
        on_time(driver.ok("get", healthy) == ["loaded"], f"{driver.name}: {healthy} is not stored")
        driver.begin("delete", key_on(shard, key), 200).expect("error")

    def is_back(driver: Driver, key: str) -> bool:
        load(driver, key := key_on(shard, key)).expect("ok loaded")
        return driver.ok("get", key) == ["loaded"]

    # The write that waits must outlast all other steps.
    stage.each(lambda driver, _: driver.connect(timeout_ms=400_000))
    sessions = nodes.sessions()
    eventually("a session for each shard", is_warm, LIMIT)
    with nodes.down(shard):
        waiting = stage.each(writes_go_on)
        stage.each(with_attempts(loads_skip_the_shard))
    stage.each(lambda driver, key: eventually("a store", lambda: is_back(driver, key), LIMIT))
    for name, (call, stuck) in waiting.items():
        call.expect("ok")
        stage.drivers[name].expect(f"get {stuck}counter", "ok 1")


def first_shard_is_killed(stage: Stage) -> None:
    """Without shard 0, no session can be opened."""
    shard_is_down(stage, 0)


def second_shard_is_paused(stage: Stage) -> None:
    shard_is_down(stage, 1)


def fail_open_on_healthy_cluster(stage: Stage) -> None:
    """No deadline, timeout or bound makes a call load a key that is cached, or being loaded."""

    def step(driver: Driver, key: str) -> None:
        stage.observer.set(f"{key}cached", "hit")
        for short, option in itertools.product((1, 3, 30), ("deadline_ms", "max_wait_ms", None)):
            taken = f"{key}taken/{option}/{short}"
            # A new client has to connect first, which takes longer than the shortest of them.
            driver.connect(timeout_ms=60_000 if option else short)
            options = {option: short} if option else {}
            release = stage.observer.lease(taken)
            begun = time.monotonic()
            for name in [f"{key}cached", taken][: 2 if option else 1]:
                call = load(driver, name, **options)
                call.result()
                message = f"{call.what} has loaded with {option or 'a timeout of'} {short} ms"
                # On a host that delays a probe for long, the cluster is not healthy.
                assert not call.loads() or time.monotonic() - begun > 0.5, message
                on_time(not call.loads(), message)
            release()
        driver.connect()
        load(driver, f"{key}free").expect("ok loaded")

    stage.each(with_attempts(step))


class SlowLink(Hooks):
    def before_request(self, rpc: Rpc) -> None:
        time.sleep(1.2)


def fail_open_on_slow_link(stage: Stage) -> None:
    """A reply that takes longer than a quick probe allows is no outage."""

    def step(driver: Driver, key: str) -> None:
        stage.observer.set(key, "hit")
        driver.connect()
        driver.expect(f"get {key}", "ok hit")
        stage.proxies[driver.name].hooks, begun = SlowLink(), time.monotonic()
        while time.monotonic() - begun < AWAY / 2:
            call = load(driver, key, max_wait_ms=200)
            call.result()
            # Only a busy host can be silent for so long.
            assert not call.loads() or time.monotonic() - begun >= AWAY, f"{call.what} has loaded"
        # The second one begins without a suspicion.
        for _ in range(2):
            call = load(driver, key)
            on_time(call.result() == ["ok", "hit"], call.describe(call.result()))

    stage.use_proxies()
    stage.each(with_attempts(step))


class NoticedStall(Stall):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.has_request = threading.Event()

    def before_request(self, rpc: Rpc) -> None:
        self.has_request.set()
        super().before_request(rpc)


def fail_open_after_pause_of_client(stage: Stage) -> None:
    """The time for which a client was paused is no time for which its shard was away."""

    def step(driver: Driver, key: str) -> None:
        stage.observer.set(key, "hit")
        driver.connect()
        driver.expect(f"get {key}", "ok hit")
        with NoticedStall(stage.proxies[driver.name]) as stall:
            call = load(driver, key)
            eventually("the read", stall.has_request.is_set, LIMIT)
            with stopped([driver.process]):
                time.sleep(AWAY)
            # One probe fails meanwhile.
            reply = call.poll(AWAY / 2)
        on_time(reply == PENDING, call.describe(reply))
        on_time(call.result() == ["ok", "hit"], call.describe(call.result()))

    stage.use_proxies()
    stage.each(with_attempts(step))
