"""What the scenarios have in common."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cached_property

from clusters import Fixture, SecureShards
from driver import Driver
from harness.timeouts import TimedOut, eventually, is_timeout
from observer import Observer
from proxy import Proxy

LIMIT = 90.0  # seconds for each condition
ATTEMPTS = 5  # of a step that a busy host can delay


class Stage:
    """What a scenario works with: the nodes, and a connected driver for each library."""

    def __init__(self, name: str, nodes: Fixture, commands: dict[str, str], stack: ExitStack):
        self.name, self.nodes, self.commands, self.stack = name, nodes, commands, stack
        self.keyspace = "shop" if isinstance(nodes, SecureShards) else "default"
        self.proxies: dict[str, Proxy] = {}

    @cached_property
    def drivers(self) -> dict[str, Driver]:
        return self.start(self.nodes.variables)

    @cached_property
    def observer(self) -> Observer:
        return self.stack.enter_context(Observer(self.nodes.endpoint(0)))

    def use_proxies(self) -> None:
        """Starts the drivers, each with a proxy of its own in front of the first node."""
        self.drivers = {}
        for name, command in self.commands.items():
            proxy = self.stack.enter_context(Proxy(self.nodes.address, self.nodes.endpoint(0)))
            driver = Driver(name, command, {"LARDER_ENDPOINTS": proxy.endpoint})
            self.drivers[name], self.proxies[name] = self.stack.enter_context(driver), proxy
        self.each(lambda driver, _: driver.connect())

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
        drivers = drivers or self.drivers
        with ThreadPoolExecutor(len(self.commands)) as pool:
            steps = {
                name: pool.submit(step, driver, f"{self.name}/{name}/")
                for name, driver in drivers.items()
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


def await_loss(driver: Driver, key: str) -> None:
    eventually(
        f"{driver.name} to report the loss", lambda: driver.ok("lock-lost", key) == ["true"], LIMIT
    )


class Late(TimedOut):
    """A rule about time was broken, either by the library or by a busy host."""


def on_time(condition: bool, message: str) -> None:
    if not condition:
        raise Late(message)


def with_attempts(step: Callable[[Driver, str], object]) -> Callable[[Driver, str], object]:
    """Repeats a step while it is late. Each attempt has a new key."""

    def repeated(driver: Driver, key: str) -> object:
        for attempt in range(1, ATTEMPTS):
            try:
                return step(driver, f"{key}{attempt}/")
            except Late as late:
                print(f"attempt {attempt} was late: {late}", flush=True)
        return step(driver, f"{key}{ATTEMPTS}/")

    return repeated
