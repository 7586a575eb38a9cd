"""Scenarios of the near cache.

The rule: a value includes every write of its own client, and every other write that was
acknowledged `max_staleness` ago.
"""

import shutil
import threading
import time

from driver import Driver
from harness.timeouts import eventually
from observer import HOUR_MS
from proxy import Hooks, Rpc
from stage import LIMIT, Stage, on_time, with_attempts

STALENESS_MS = 400
CAPACITY = 100_000
MAX_COST = 0.1


class LaggingWatch(Hooks):
    """As a context manager, it holds all responses of a watch after the first."""

    def __init__(self):
        self.released = threading.Event()

    def before_later_reply(self, rpc: Rpc) -> None:
        self.released.wait()

    def __enter__(self) -> "LaggingWatch":
        return self

    def __exit__(self, *_) -> None:
        self.released.set()


def await_hit(driver: Driver, key: str, expected: list[str]) -> None:
    def is_hit() -> bool:
        hits = driver.ok("near-stats")[0]
        return driver.ok("near-get", key) == expected and driver.ok("near-stats")[0] != hits

    eventually(f"a hit of {driver.name}", is_hit, LIMIT)


def expect_bound(driver: Driver, key: str, old: str, written: float) -> None:
    """Reads until the staleness has passed since a write. A read may fail instead."""
    while True:
        age, reply = time.monotonic() - written, driver.ask("near-get", key)
        if age * 1000 > STALENESS_MS:
            assert reply != ["ok", old], f"{driver.name}: {old} was replaced {age:.3f} s ago"
        if age * 1000 > 2 * STALENESS_MS:
            return
        time.sleep(0.01)


def near_cache_reads_own_writes(stage: Stage) -> None:
    """Each kind of write shows at once, although the watch reports nothing."""

    def step(driver: Driver, key: str) -> None:
        stage.proxies[driver.name].hooks = lagging = LaggingWatch()
        with lagging:
            driver.ok("near", key, CAPACITY, HOUR_MS)
            before: list[str] = []
            for write, after in [
                (f"set {key} 1", ["1"]),
                (f"incr {key}", ["2"]),
                (f"swap {key} 2 3", ["3"]),
                (f"set-many 4 {key}other {key}", ["4"]),
                (f"delete {key}", []),
                (f"load {key} 5 1 0", ["5"]),
            ]:
                await_hit(driver, key, before)
                driver.ok(write)
                driver.expect(f"near-get {key}", " ".join(["ok", *after]))
                before = after

    stage.use_proxies()
    stage.each(step)


def near_cache_with_lagging_watch(stage: Stage) -> None:
    def step(driver: Driver, key: str) -> None:
        stage.observer.set(key, "old")
        stage.proxies[driver.name].hooks = lagging = LaggingWatch()
        with lagging:
            driver.ok("near", key, CAPACITY, STALENESS_MS)
            await_hit(driver, key, ["old"])
            stage.observer.set(key, "new")
            expect_bound(driver, key, "old", time.monotonic())
        await_hit(driver, key, ["new"])

    stage.use_proxies()
    stage.each(step)


def near_cache_limits_and_speed(stage: Stage) -> None:
    """A value outlives the staleness while its key is unchanged, but neither its TTL nor memory."""

    def step(driver: Driver, key: str) -> None:
        driver.ok("near", key, CAPACITY, 1000)
        stage.observer.set(f"{key}brief", "x", ttl_ms=1200)
        expires = time.monotonic() + 1.2
        stage.observer.set(key, "x")
        await_hit(driver, key, ["x"])
        misses = int(driver.ok("near-stats")[1])
        while time.monotonic() < expires + 0.3:
            driver.expect(f"near-get {key}", "ok x")
            time.sleep(0.01)
        # The watch may report the write after the first hit.
        on_time(int(driver.ok("near-stats")[1]) <= misses + 1, f"{driver.name}: a value got stale")
        eventually("the expiry", lambda: driver.ok("near-get", f"{key}brief") == [], LIMIT)
        hit, get = map(int, driver.ok("near-speed", key, 200))
        print(f"{stage.name}: {driver.name}: a hit takes {hit} ns, and a Get {get} ns")
        on_time(hit <= MAX_COST * get, f"{driver.name}: a hit takes {hit} ns, a Get {get} ns")
        for number, size in enumerate([CAPACITY // 4] * 6 + [2 * CAPACITY]):
            stage.observer.set(f"{key}{number}", "x" * size)
            driver.ok("near-get", f"{key}{number}")
            assert int(driver.ok("near-stats")[2]) <= CAPACITY, f"{driver.name}: too many bytes"

    stage.each(with_attempts(step))


def near_cache_through_failover(stage: Stage) -> None:
    """The node of the watch is cut off, and keeps serving it. Then no node replies."""
    nodes = stage.nodes
    stage.each(lambda driver, _: driver.connect(timeout_ms=1000))
    writers = stage.start({"LARDER_ENDPOINTS": ",".join(map(nodes.endpoint, (1, 2)))})
    stage.expect("set @ old", "ok", writers)
    stage.each(lambda driver, key: eventually("a watch", lambda: near(driver, key), LIMIT))
    stage.each(lambda driver, key: await_hit(driver, key, ["old"]))

    def replace(driver: Driver, key: str) -> None:
        writers[driver.name].ok("set", key, "new")
        expect_bound(driver, key, "old", time.monotonic())
        await_hit(driver, key, ["new"])

    with nodes.cut_off(0):
        stage.each(replace)
    with nodes.paused(0, 1, 2):
        paused = time.monotonic()
        stage.each(lambda driver, key: expect_bound(driver, key, "new", paused))
    stage.each(lambda driver, key: await_hit(driver, key, ["new"]))


def near(driver: Driver, key: str) -> bool:
    return driver.ok("near", key, CAPACITY, STALENESS_MS) == []


def near_cache_through_restore(stage: Stage) -> None:
    """A new cluster with lower revisions replaces the old one, at the same address."""
    nodes = stage.nodes
    stage.each(lambda driver, _: driver.connect(timeout_ms=1000))
    for _ in range(50):
        nodes.redis("INCR", "revisions")
    stage.each(lambda _, key: nodes.redis("SET", key, "old"))
    stage.each(lambda driver, key: eventually("a watch", lambda: near(driver, key), LIMIT))
    stage.each(lambda driver, key: await_hit(driver, key, ["old"]))
    nodes.kill(0)
    shutil.rmtree(nodes.home / "data-0")
    nodes.start(0)
    nodes.wait_ready()
    stage.each(lambda _, key: nodes.redis("SET", key, "restored"))
    restored = time.monotonic()
    stage.each(lambda driver, key: expect_bound(driver, key, "old", restored))
    # The Rust client refuses another cluster.
    others = {name: driver for name, driver in stage.drivers.items() if name != "rust"}
    if others:
        stage.each(lambda driver, key: await_hit(driver, key, ["restored"]), others)
