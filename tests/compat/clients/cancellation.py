"""Generated scenarios: each call of a driver's table is interrupted at each of its RPCs.

The rule: a cancelled call returns at once, and frees its lock or lease in the background.

A first run of the call shows its RPCs, and the data that it leaves. Then a proxy holds one of the
RPCs, and all that follow, until the interrupted call has returned. Afterwards no lock, place in a
queue or fill lease is left, the write is applied at most once, and the client still works.
"""

import enum
import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import grpc
from driver import PENDING, Call, Driver
from harness.timeouts import eventually
from proxy import Hooks, Refusal, Rpc
from stage import LIMIT, Stage, on_time, with_attempts

AT_ONCE = 1.0  # seconds
DEADLINE_MS = 150
# Seconds for an RPC that follows in the background after its call has returned.
BACKGROUND_WAIT = 0.5


class Moment(enum.Enum):
    BEFORE = "before the node gets"
    WAITING = "while the node holds"
    APPLIED = "before the client gets the reply to"
    REPLIED = "while the client gets the reply to"


@dataclass(frozen=True)
class Case:
    call: str
    # Another client has the lock or the lease, until an RPC of the call waits for it.
    has_rival: bool = False
    # The call has to connect, and to open the session.
    in_new_client: bool = False

    def uses_lease(self) -> bool:
        return self.call.startswith(("lock", "get_or_load"))


class Run(Hooks):
    """One call with its own keys. The proxy holds the RPC with this index at this moment."""

    def __init__(self, prefix: str, index: int | None = None, moment: Moment | None = None):
        self.prefix, self.index, self.moment = prefix, index, moment
        self.rpcs: list[Rpc] = []
        self.reached, self.released = threading.Event(), threading.Event()
        self.mutex = threading.Lock()
        self.rival: Callable[[], object] | None = None

    def is_target(self, rpc: Rpc, *moments: Moment) -> bool:
        return self.moment in moments and rpc in self.rpcs[self.index : self.index + 1]

    def hold(self) -> None:
        self.reached.set()
        self.released.wait()

    def release_rival(self) -> None:
        with self.mutex:
            if self.rival:
                self.rival()
            self.rival = None

    def before_request(self, rpc: Rpc) -> None:
        # Other RPCs are the background work of earlier calls.
        if self.prefix.encode() in rpc.request or rpc.method == "OpenSession":
            self.rpcs.append(rpc)
        if self.is_target(rpc, Moment.BEFORE) or self.reached.is_set():
            self.hold()

    def after_request(self, rpc: Rpc) -> None:
        if self.is_target(rpc, Moment.WAITING):
            self.hold()
        elif rpc in self.rpcs and rpc.waits_for_rival():
            self.release_rival()

    def before_reply(self, rpc: Rpc) -> None:
        if self.is_target(rpc, Moment.APPLIED, Moment.REPLIED):
            self.hold()


class LossyRun(Run):
    """Loses the reply instead of holding it."""

    def before_reply(self, rpc: Rpc) -> None:
        if self.is_target(rpc, Moment.APPLIED):
            self.released.set()
            self.reached.set()
            raise Refusal(grpc.StatusCode.UNAVAILABLE)


class Trials:
    """The runs of one case in one driver."""

    def __init__(self, stage: Stage, driver: Driver, key: str, case: Case):
        self.observer, self.proxy = stage.observer, stage.proxies[driver.name]
        self.driver, self.key, self.case = driver, key, case
        self.runs: list[Run] = []
        first = Run(f"{key}first/")
        with self.running(first, "without a fault") as begin:
            self.before = self.observer.data(first.prefix)
            self.expected = "error NO LOADER" if case.call.endswith(":failing") else "ok"
            begin().expect(self.expected)
        self.rpcs, self.after = first.rpcs, self.observer.data(first.prefix)
        assert self.rpcs, f"{driver.name}: {case} has made no RPC through the proxy"

    @contextmanager
    def running(self, run: Run, fault: str) -> Iterator[Callable[..., Call]]:
        """Yields the function that begins the call. At the end, its leases must be free."""
        self.observer.prepare(run.prefix)
        if self.case.in_new_client:
            self.driver.connect()
        if self.case.has_rival and self.case.call == "lock":
            run.rival = self.observer.lock(f"{run.prefix}lock")
        elif self.case.has_rival:
            run.rival = self.observer.lease(f"{run.prefix}missing")
        self.proxy.hooks = run
        self.runs.append(run)
        try:
            try:
                yield lambda deadline_ms=0: self.driver.begin(
                    self.case.call, run.prefix, deadline_ms
                )
            finally:
                run.released.set()
                run.release_rival()
            self.await_no_leases(run)
            self.proxy.hooks = Hooks()
            self.driver.ok("incr", f"{self.key}works")
        except AssertionError as error:
            seen = ", ".join(rpc.method for rpc in run.rpcs)
            error.args = (f"{self.driver.name}: {self.case}, {fault} (RPCs: {seen}): {error}",)
            raise

    def await_no_leases(self, run: Run) -> None:
        if self.case.call.startswith("lock"):
            self.observer.await_free_lock(f"{run.prefix}lock")
        elif self.case.uses_lease():
            name = "stale" if self.case.call.endswith(":refresh") else "missing"
            self.observer.await_no_lease(run.prefix + name)

    def points(self, *moments: Moment) -> Iterator[tuple[int, Moment]]:
        for (index, rpc), moment in itertools.product(enumerate(self.rpcs), moments):
            if moment != Moment.WAITING or (self.case.has_rival and rpc.waits_for_rival()):
                yield index, moment

    def describe(self, index: int, moment: Moment) -> str:
        return f"{moment.value} RPC {index + 1}, {self.rpcs[index].method}"

    def cancel(self, prefix: str, index: int, moment: Moment) -> None:
        run = Run(prefix, index, moment)
        with self.running(run, f"cancelled {self.describe(index, moment)}") as begin:
            call = begin()
            # On a busy host, the first run may have had an RPC that this run does not have.
            eventually("the RPC", lambda: run.reached.wait(0.1) or call.poll() != PENDING, LIMIT)
            run.reached.wait(BACKGROUND_WAIT)
            if moment == Moment.REPLIED:
                run.released.set()
            call.cancel()
            on_time(call.poll(AT_ONCE) != PENDING, "the call has not returned at once")

    def let_deadline_pass(self, prefix: str, index: int, moment: Moment) -> None:
        run = Run(prefix, index, moment)
        with self.running(run, f"its deadline passes {self.describe(index, moment)}") as begin:
            reply = begin(DEADLINE_MS).poll(DEADLINE_MS / 1000 + AT_ONCE)
            on_time(reply != PENDING, "the call has not returned by its deadline")

    def lose_reply(self, prefix: str, index: int, moment: Moment) -> None:
        run = LossyRun(prefix, index, moment)
        with self.running(run, f"the reply to RPC {index + 1} is lost") as begin:
            begin().expect(self.expected)
            data = self.observer.data(prefix)
            assert data == self.after, f"the call has left {data}, expected {self.after}"

    def at_each(self, fault: Callable, *moments: Moment) -> None:
        for index, moment in self.points(*moments):
            with_attempts(lambda _, prefix, point=(index, moment): fault(self, prefix, *point))(
                self.driver, f"{self.key}{index}/{moment.name}/"
            )

    def check_all_runs(self) -> None:
        """Comes last, because work in the background can take a lease or write late."""
        for run in self.runs:
            self.await_no_leases(run)
            data = self.observer.data(run.prefix)
            assert data in (self.before, self.after), (
                f"{self.driver.name}: {self.case} has left {data} in {run.prefix}, "
                f"expected {self.before} or {self.after}"
            )


def all_cases(driver: Driver, in_new_client: bool = False) -> list[Case]:
    cases = [Case(call, False, in_new_client) for call in driver.ok("calls")]
    return cases + [Case(call, True, in_new_client) for call in ("lock", "get_or_load")]


def generate(
    stage: Stage, cases: Callable[[Driver], list[Case]], fault: Callable, *moments: Moment
) -> None:
    def run_cases(driver: Driver, key: str) -> str:
        driver.ok("incr", f"{key}opens-the-session")
        done = []
        for number, case in enumerate(cases(driver)):
            done.append(Trials(stage, driver, f"{key}{number}/", case))
            done[-1].at_each(fault, *moments)
        for trials in done:
            trials.check_all_runs()
        reached = [run.reached.is_set() for trials in done for run in trials.runs[1:]]
        on_time(any(reached) or not done, f"{driver.name}: no run has reached its RPC")
        return f"{driver.name} {sum(reached)} of {len(reached)}"

    stage.use_proxies()
    counts = stage.each(run_cases).values()
    print(f"{stage.name}: runs that have reached their RPC: {', '.join(counts)}")


def cancel_at_each_rpc(stage: Stage) -> None:
    def cases(driver: Driver) -> list[Case]:
        first_calls = [Case(call, in_new_client=True) for call in ("increment", "lock")]
        return all_cases(driver) + first_calls if driver.can_cancel else []

    generate(stage, cases, Trials.cancel, *Moment)


def cancel_in_new_client(stage: Stage) -> None:
    def cases(driver: Driver) -> list[Case]:
        return all_cases(driver, in_new_client=True) if driver.can_cancel else []

    generate(stage, cases, Trials.cancel, *Moment)


def deadline_at_each_rpc(stage: Stage) -> None:
    """Each run lasts until its deadline, so this has only the calls with leases, and one write."""

    def cases(driver: Driver) -> list[Case]:
        return [case for case in all_cases(driver) if case.uses_lease()] + [Case("increment")]

    generate(stage, cases, Trials.let_deadline_pass, Moment.BEFORE, Moment.WAITING, Moment.APPLIED)


def deadline_in_all_calls(stage: Stage) -> None:
    def cases(driver: Driver) -> list[Case]:
        return all_cases(driver, in_new_client=True)

    generate(stage, cases, Trials.let_deadline_pass, Moment.BEFORE, Moment.WAITING, Moment.APPLIED)


def lose_each_reply(stage: Stage) -> None:
    """Each call succeeds, and its write is applied exactly once, also to a collection."""
    # These RPCs have no session. A fill token that is lost ends only with its lease.
    without_session = ("get_or_load", "delete_prefix")

    def cases(driver: Driver) -> list[Case]:
        return [case for case in all_cases(driver) if not case.call.startswith(without_session)]

    generate(stage, cases, Trials.lose_reply, Moment.APPLIED)
