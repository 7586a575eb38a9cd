"""Scenarios of the rule that a lock is never given up beneath its holder without telling it."""

from driver import Driver
from observer import HOUR_MS
from proxy import Stall
from stage import Stage, await_loss, on_time, with_attempts


def close_with_lock(stage: Stage) -> None:
    """The client is closed while the application holds locks.

    A library may release a lock, let it expire, or keep it. If a rival enters, the holder knows.
    """
    rivals = stage.start(stage.nodes.variables)

    def step(driver: Driver, key: str) -> None:
        ttls = {f"{key}long": HOUR_MS, f"{key}short": 1000}
        for name, ttl_ms in ttls.items():
            driver.ok("lock", name, ttl_ms, 0)
        driver.ok("close")
        for name, ttl_ms in ttls.items():
            reply = rivals[driver.name].ask("lock", name, HOUR_MS, 0 if ttl_ms == HOUR_MS else 2000)
            if reply[0] == "error":
                assert reply[2] == "HELD", rivals[driver.name].describe(reply)
                continue
            if ttl_ms == HOUR_MS:
                driver.expect(f"lock-lost {name}", "ok true")
            await_loss(driver, name)
            driver.expect(f"unlock {name}", "error")

    stage.each(step)


def holder_is_told_first(stage: Stage) -> None:
    """The renewals get no reply. The holder knows of the loss by the time that a rival enters."""

    def step(driver: Driver, key: str) -> None:
        driver.ok("lock", key, 1000, 0)
        with Stall(stage.proxies[driver.name]):
            stage.observer.await_free_lock(key)
            is_told = driver.ok("lock-lost", key) == ["true"]
            on_time(is_told, f"{driver.name} has not reported the loss before a rival entered")
        driver.expect(f"unlock {key}", "error NO NOT_HELD")

    stage.use_proxies()
    stage.each(with_attempts(step))
