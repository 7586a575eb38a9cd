"""How long applications and writes wait: behind the Service, in upgrades, and at power cuts."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import grpc
from larder.v1 import cache_pb2

from .examples import machines
from .faults import back, down, goes_on, spread
from .jobs import connect
from .kube import Failed, Skipped, Violated, command, converges, eventually, ready
from .run import Run, step
from .steps import delete_pods
from .watch import Pod

PROTOCOLS = ("grpc", "redis")
# Seconds until clients work again. A new connection can reach a silent node by chance, several
# times in a row, because the Service still has its pod.
CUT_OFF_LIMIT, SILENT_LIMIT = 10.0, 15.0
# The longest write gap in the worst of these rounds.
ROUNDS, UPGRADE_LIMIT, POWER_CUT_LIMIT = 10, 0.3, 1.5


def pod_network(run: Run, machine: str) -> str:
    """Starts an idle pod on a machine, and returns the path of its network namespace."""
    state = Path(os.environ.get("LARDER_K8S_STATE", "/var/lib/larder-k8s"))
    socket = state / "node" / machine / "containerd.sock"
    if not socket.exists():
        raise Skipped("the machines' container runtime is not known")
    source = run.chart / "examples" / "client-pod.yaml"
    pod = json.loads(run.kube("create", "--dry-run=client", "-o", "json", "-f", source))
    name = pod["metadata"]["name"] = "application"
    del pod["spec"]["initContainers"]
    pod["spec"]["nodeName"] = machine
    pod["spec"]["containers"][0] |= {"image": run.options.image, "args": ["watch", "idle"]}
    run.kube.apply(pod)
    run.afterwards(run.kube, "delete", "pod", name, "--grace-period=1")
    eventually("the application's pod to run", lambda: ready(run.kube.get("pod", name)))
    (status,) = run.kube.get("pod", name)["status"]["containerStatuses"]
    tasks = command("ctr", "--address", socket, "--namespace", "k8s.io", "tasks", "list").stdout
    pids = dict(line.split()[:2] for line in tasks.splitlines())
    return f"/proc/{pids[status['containerID'].removeprefix('containerd://')]}/ns/net"


class Application:
    """A process of `application` in a pod's network, whose clients begin at the node `first`."""

    def __init__(self, run: Run, stack: contextlib.ExitStack, network: str, first: Pod, *words):
        self.first = first
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.output, self.errors = folder / "output", folder / "errors"
        host = run.kube.get("service", run.fleet.release)["spec"]["clusterIP"]
        program = [sys.executable, "-m", "e2e.application", host, first.ip, first.member, *words]
        env = os.environ | {"LARDER_PASSWORD": run.fleet.endpoints.keys.token, "no_proxy": "*"}
        with self.output.open("wb") as stdout, self.errors.open("wb") as stderr:
            self.process = subprocess.Popen(
                ["nsenter", f"--net={network}", *program],
                env=env,
                stdin=subprocess.PIPE,
                stdout=stdout,
                stderr=stderr,
            )
        stack.callback(self.stop)

    def stop(self) -> None:
        self.process.stdin.close()
        self.process.wait(30)

    def writes(self, protocol: str) -> dict[str, float]:
        """The key and the time of each acknowledged write."""
        lines = [line.split() for line in self.output.read_text().split("\n")[:-1]]
        return {key: float(at) for name, key, at in lines if name == protocol}

    def works(self, since: float) -> bool:
        """Fails unless both clients have had 20 acknowledged writes since that time."""
        for protocol in PROTOCOLS:
            if sum(at > since for at in self.writes(protocol).values()) < 20:
                errors = self.errors.read_text().splitlines()[-4:]
                raise Failed(f"{protocol} from {self.first.name} has no replies: {errors}")
        return True

    def gap(self, protocol: str) -> float:
        """The longest time between two acknowledged writes."""
        times = list(self.writes(protocol).values())
        return max(after - before for before, after in zip(times, times[1:], strict=False))


def fail_over(run: Run, network: str, who: str, silent: bool) -> list[str]:
    """Cuts off a node under the clients of all nodes. Returns the limits that were missed."""
    fleet, nodes = run.fleet, spread(run.fleet)
    leader = fleet.leader()
    victim = leader if who == "leader" else next(name for name in nodes if name != leader)
    settings, limit = ("manual", SILENT_LIMIT) if silent else ("stock", CUT_OFF_LIMIT)
    with contextlib.ExitStack() as stack:
        applications = [
            Application(run, stack, network, pod, f"{who}-{settings}", settings)
            for pod in fleet.pods()
        ]
        eventually("the clients to start", lambda: all(each.works(0) for each in applications))
        stack.callback(run.tool, "heal")
        if silent:
            run.tool("node", nodes[victim], "cut")
        else:
            for name in nodes.keys() - {victim}:
                run.tool("part", nodes[victim], nodes[name])
        cut = time.monotonic()
        converges(
            "the clients to work again", lambda: all(each.works(cut) for each in applications), 45
        )
        for each in applications:
            each.stop()
        gaps = {(each.first, name): each.gap(name) for each in applications for name in PROTOCOLS}
        keys = [key for each in applications for name in PROTOCOLS for key in each.writes(name)]
        fleet.fault()
    fleet.whole(3)
    for pod in fleet.pods():
        with connect(pod, fleet.endpoints.keys.token, database=0) as client:
            lost = [key for key, value in zip(keys, client.mget(keys), strict=True) if value != key]
        if lost:
            raise Violated(f"{len(lost)} acknowledged writes are lost at {pod.name}: {lost[:5]}")
    what = f"the {who} is {'silent' if silent else 'cut off from its peers'}"
    print(f"  {what}; all {len(keys)} acknowledged writes are there", flush=True)
    for name in PROTOCOLS:
        own = gaps[fleet.pod(victim), name]
        others = max(gaps[pod, name] for pod in fleet.pods() if pod.member != victim)
        print(f"    {name}: its client waited {own:.2f} s, the others {others:.2f} s", flush=True)
    return [
        f"{what}: {name} from {pod.name} waited {gap:.2f} s, more than {limit:.0f} s"
        for (pod, name), gap in gaps.items()
        if gap > limit
    ]


@step(
    "clients-fail-over",
    "grpcio and redis-py behind the Service work again after their node is cut off from its peers, "
    "and with the manual's settings after it falls silent",
    nodes=True,
    slow=True,
)
def clients_fail_over(run: Run) -> None:
    # From there, the clients still reach a node that is cut off from its peers.
    free = machines(run).keys() - spread(run.fleet).values()
    if not free:
        raise Skipped("needs a fourth machine")
    network = run.undo.enter_context(open(pod_network(run, min(free))))
    # The open file outlives the pod's container.
    path = f"/proc/{os.getpid()}/fd/{network.fileno()}"
    cases = [("follower", False), ("leader", False), ("leader", True)]
    missed = [problem for case in cases for problem in fail_over(run, path, *case)]
    if missed:
        raise Failed("; ".join(missed))


class Stalls:
    """Repeats an action that should take no time until the step ends, and records its delays."""

    def __init__(self, run: Run, action: Callable[[], None]):
        self.spans: list[tuple[float, float]] = []
        self.stopped = threading.Event()
        thread = threading.Thread(target=self.repeat, args=(action,), daemon=True)
        thread.start()
        run.undo.callback(thread.join)
        run.undo.callback(self.stopped.set)

    def repeat(self, action: Callable[[], None]) -> None:
        last = time.monotonic()
        while not self.stopped.wait(0.02):
            action()
            now = time.monotonic()
            self.spans.append((last + 0.02, now))
            last = now

    def within(self, start: float, end: float) -> float:
        """The longest part of this period that one stall covers."""
        return max([0.0, *(min(to, end) - max(since, start) for since, to in self.spans)])


def rounds(run: Run, limit: float, disturb: Callable[[int], None]) -> None:
    """Prints the longest write gap of each round, and fails if the worst exceeds the limit."""
    fleet, ledger = run.fleet, run.fleet.load.ledger
    file = run.undo.enter_context(tempfile.TemporaryFile(buffering=0))

    def sync() -> None:
        os.pwrite(file.fileno(), b"x", 0)
        os.fdatasync(file.fileno())

    # These tell a stalled host from a stalled cluster.
    cpu, disk = Stalls(run, lambda: None), Stalls(run, sync)
    gaps = []
    for number in range(1, ROUNDS + 1):
        began = time.monotonic()
        ledger.begin()
        disturb(number)
        goes_on(fleet, 50)
        gap, end = ledger.gap(), ledger.longest_end
        gaps.append(gap)
        print(
            f"  round {number}: longest write gap {gap:.2f} s, in which this process stalled for "
            f"{cpu.within(end - gap, end):.2f} s, and its fsync for "
            f"{disk.within(end - gap, end):.2f} s; {time.monotonic() - began:.0f} s in all",
            flush=True,
        )
        if gap > limit:
            at = time.time() - time.monotonic() + end
            print(f"    it ended at {time.strftime('%T', time.gmtime(at))}.{int(at % 1 * 1e3):03}")
            since = f"{time.monotonic() - began + 1:.0f}s"
            pod = fleet.pods()[0].name
            print(fleet.kube.larder(pod, "events", "--since", since, check=False).stdout)
        fleet.load.verify()
    # For the table of results.
    ledger.longest = max(gaps)
    if max(gaps) > limit:
        raise Failed(f"a write gap exceeds {limit} s: {', '.join(f'{gap:.2f}' for gap in gaps)}")


class Waits:
    """A writer at each pod of the Service. The ledger has no gap while any one node replies."""

    def __init__(self, run: Run):
        self.fleet = run.fleet
        self.longest = (0.0, "no pod")
        self.lock = threading.Lock()
        for name in self.fleet.names():
            Stalls(run, lambda name=name: self.write(name))

    def serving(self, name: str) -> Pod | None:
        return next((pod for pod in self.fleet.pods() if pod.member == name and pod.ready), None)

    def write(self, name: str) -> None:
        pod = self.serving(name)
        if pod is None or (endpoint := self.fleet.endpoints.of(pod)) is None:
            return
        began = time.monotonic()
        with contextlib.suppress(grpc.RpcError, ValueError):
            endpoint.cache.Set(cache_pb2.SetRequest(key=f"e2e/wait/{name}".encode()), timeout=5)
        if self.serving(name) == pod:
            with self.lock:
                self.longest = max(self.longest, (time.monotonic() - began, pod.name))

    def take(self) -> tuple[float, str]:
        """The longest write since the last call, and its pod."""
        with self.lock:
            longest, self.longest = self.longest, (0.0, "no pod")
        return longest


@step(
    "ten-upgrades",
    f"`helm upgrade` replaces all pods ten times: no write waits more than {UPGRADE_LIMIT} s",
    # Only such a cluster is reached directly. `kubectl port-forward` has gaps of its own.
    nodes=True,
    slow=True,
    values=lambda run: [run.values("podAnnotations.round=number-1")],
)
def ten_upgrades(run: Run) -> None:
    # Most of a round is spent on the DNS cache. A shorter TTL would hide stale addresses.
    fleet, waits, slowest = run.fleet, Waits(run), []

    def upgrade(number: int) -> None:
        before = fleet.identities()
        fleet.fault()
        fleet.helm.upgrade(fleet.release, run.values(f"podAnnotations.round=number-{number}"))
        workload = f"statefulset/{fleet.release}"
        fleet.kube("rollout", "status", workload, "--timeout", "180s", timeout=200)
        fleet.whole(3, before)
        seconds, pod = waits.take()
        print(f"  round {number}: slowest write {seconds:.2f} s, at {pod}", flush=True)
        slowest.append(seconds)

    rounds(run, UPGRADE_LIMIT, upgrade)
    if max(slowest) > UPGRADE_LIMIT:
        raise Failed(f"a write at a ready pod took {max(slowest):.2f} s")


@step(
    "ten-power-cuts",
    f"the leader's machine loses power ten times: no write gap exceeds {POWER_CUT_LIMIT} s",
    nodes=True,
    slow=True,
)
def ten_power_cuts(run: Run) -> None:
    fleet = run.fleet

    def cut(number: int) -> None:
        if number % 2 == 0:
            # The next leader then gets a stale address of its only follower from DNS.
            follower = min(set(fleet.names()) - {fleet.leader()})
            fleet.whole(3, delete_pods(fleet, [follower]))
        name = fleet.leader()
        machine, before = spread(fleet)[name], {name: fleet.identities()[name]}
        down(run, "powercut", machine)
        goes_on(fleet, 300)
        fleet.fault()
        back(run, machine)
        fleet.whole(3, before)

    rounds(run, POWER_CUT_LIMIT, cut)
