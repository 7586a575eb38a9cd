"""A step, the run of all steps, and the table of results.

A step is a function that takes the run. It starts with three nodes that have the default values and
are under load, unless it makes its own installation. Afterwards, every acknowledged write is read
through every pod. After a failed step everything is removed, and the next step starts from an empty
cluster.
"""

import contextlib
import random
import string
import subprocess
import time
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import Callable

from .fleet import Fleet
from .kube import Failed, Helm, Kube, Skipped, TimedOut, command, eventually

STEPS: list["Step"] = []


@dataclass
class Step:
    """One test on a cluster."""

    name: str
    what: str
    function: Callable[["Run"], None]
    # The values that the step installs or upgrades to, besides the defaults. The dry run renders
    # them.
    values: Callable[["Run"], list[list[str]]]
    # Values that helm must refuse, and the name that the error must contain.
    refused: dict[str, str]
    # Whether the step makes its own installation.
    alone: bool
    # Whether the step needs `--node-tool`.
    nodes: bool
    # Whether other steps cover the same behaviour, so that a short run can skip this one.
    again: bool
    # Whether the step takes too long for a short run.
    slow: bool


def step(
    name: str,
    what: str,
    *,
    alone: bool = False,
    nodes: bool = False,
    again: bool = False,
    slow: bool = False,
    values=lambda run: [],
    refused=None,
):
    """Registers a step. Steps run in the order of their definitions."""

    def register(function):
        STEPS.append(Step(name, what, function, values, refused or {}, alone, nodes, again, slow))
        return function

    return register


@dataclass
class Row:
    """The result of a step."""

    name: str
    what: str
    gap: float | None = None
    redundancy: float | None = None
    seconds: float = 0.0
    verdict: str = "ok"
    why: str = ""
    timed_out: bool = False


class Run:
    """What steps share: the namespace, the chart, the image and the current installation."""

    RELEASE = "larder"

    def __init__(self, options, chart: Path):
        self.options, self.chart = options, chart
        suffix = "".join(random.choices(string.ascii_lowercase + string.digits, k=6))
        self.namespace = f"{options.namespace}-{suffix}"
        self.kube = Kube(self.namespace)
        self.helm = Helm(options.helm, chart, self.namespace)
        self.fleet: Fleet | None = None
        # Undoes the step's changes outside the namespaces.
        self.undo = contextlib.ExitStack()
        self.namespaces: list[str] = []
        # Machines that the step took down and has not started again.
        self.away: set[str] = set()
        self.rows: list[Row] = []

    # --- installations

    def image_values(self, *more: str) -> list[str]:
        """helm's arguments for the image under test and this cluster, plus these settings."""
        repository, _, tag = self.options.image.rpartition(":")
        domain = (
            [f"clusterDomain={self.options.cluster_domain}"] if self.options.cluster_domain else []
        )
        sets = [f"image.repository={repository}", f"image.tag={tag}", *domain, *more]
        return [word for each in sets for word in ("--set", each)]

    def values(self, *more: str) -> list[str]:
        """The chart's default values, but with small resources that fit on any cluster."""
        return self.image_values(
            "resources.requests.cpu=50m",
            "resources.requests.memory=128Mi",
            "resources.limits.memory=256Mi",
            "persistence.size=1Gi",
            *more,
        )

    def make_namespace(self, name: str, level: str) -> None:
        """Creates a namespace that enforces this level of pod security."""
        self.namespaces.append(name)
        labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("enforce", "warn")}
        self.kube.apply(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        )

    def install(
        self,
        arguments: list[str] | None = None,
        count: int = 3,
        release: str = RELEASE,
        namespace: str = "",
    ) -> Fleet:
        """Installs a new release, waits for full redundancy, and starts the load."""
        fleet = self.prepare(arguments, release, namespace)
        fleet.install()
        fleet.whole(count)
        fleet.start_load()
        return fleet

    def prepare(
        self, arguments: list[str] | None = None, release: str = RELEASE, namespace: str = ""
    ) -> Fleet:
        """Prepares a new release without installing it."""
        self.clear()
        kube = Kube(namespace) if namespace else self.kube
        helm = Helm(self.options.helm, self.chart, kube.namespace)
        self.fleet = Fleet(
            kube,
            helm,
            release,
            self.values() if arguments is None else arguments,
            self.options.reach,
        )
        return self.fleet

    def clear(self) -> None:
        """Removes the current installation, if any."""
        fleet, self.fleet = self.fleet, None
        if fleet:
            fleet.remove()

    def three(self) -> Fleet:
        """Three nodes with the default values, from the previous step or new."""
        if self.fleet is None:
            return self.install()
        return self.fleet

    # --- the run

    def all(self, steps: list[Step]) -> int:
        """Runs the steps, and returns the number of failures."""
        self.make_namespace(self.namespace, "restricted")
        start = time.monotonic()
        try:
            for each in steps:
                self.one(each)
        finally:
            if not self.options.keep:
                self.clean_up()
            elif self.fleet:
                self.fleet.end_load()
        failed = sum(row.verdict == "FAILED" for row in self.rows)
        ignored = sum(row.verdict == "ignored" for row in self.rows)
        table = self.table()
        print(f"\n{table}")
        if self.options.out:
            Path(self.options.out).write_text(table)
        print(
            f"\ntest result: {'FAILED' if failed else 'ok'}. "
            f"{len(self.rows) - failed - ignored} passed; {failed} failed; "
            f"{ignored} ignored; finished in {time.monotonic() - start:.0f}s",
            flush=True,
        )
        return failed

    def one(self, each: Step) -> None:
        row = Row(each.name, each.what)
        self.rows.append(row)
        start = time.monotonic()
        try:
            if each.nodes and not self.options.node_tool:
                raise Skipped("needs --node-tool")
            if each.alone:
                self.clear()
            else:
                fleet = self.three()
                fleet.redundancy = None
                fleet.start_load()
            with self.undo:
                each.function(self)
            self.measure()
            if each.alone and each.name != "install":
                self.clear()
        except Skipped as skip:
            row.verdict, row.why = "ignored", str(skip)
            print(f"SKIPPED: k8s: {each.name}: {skip}")
        except Exception as error:
            row.verdict, row.why = "FAILED", str(error) or type(error).__name__
            if isinstance(error, TimedOut):
                hidden = self.hidden_failure(error)
                row.timed_out = hidden is None
                row.why += f"; also: {hidden}" if hidden else ""
            self.show_failure(error)
        row.seconds = time.monotonic() - start
        why = f": {row.why}" if row.why else ""
        marker = " (TEST TIMEOUT)" if row.timed_out else ""
        print(
            f"test k8s::{row.name} ... {row.verdict}{marker}{why}   "
            f"[write gap {text(row.gap)}, full redundancy {text(row.redundancy)}, "
            f"{row.seconds:.0f} s in all]",
            flush=True,
        )

    def hidden_failure(self, timeout: TimedOut) -> str | None:
        """A failure behind a timeout: an earlier error of the step, or a lost or stale write."""
        earlier = timeout.__context__
        while isinstance(earlier, (TimedOut, subprocess.TimeoutExpired)):
            earlier = earlier.__context__
        if earlier:
            return repr(earlier)
        fleets = [self.fleet, *self.fleet.others] if self.fleet else []
        for load in [fleet.load for fleet in fleets if fleet.load]:
            # Pods may be unreachable. The ledger has every wrong value that was read.
            with contextlib.suppress(Exception):
                load.verify()
            if load.ledger.violations:
                return load.ledger.violations[0]
        return None

    def measure(self) -> None:
        """Records the step's figures, and reads every acknowledged write."""
        row, fleet = self.rows[-1], self.fleet
        if fleet:
            row.redundancy = fleet.redundancy
        if fleet and fleet.load:
            row.gap = fleet.load.ledger.gap()
            fleet.load.verify()

    def show_failure(self, error: Exception) -> None:
        """Prints the state of the cluster, before it is removed."""
        if not isinstance(error, Failed):
            traceback.print_exception(error)
        fleet = self.fleet
        with contextlib.suppress(Exception):
            kube = fleet.kube if fleet else self.kube
            print(kube("get", "pods,persistentvolumeclaims", "--output", "wide", check=False))
            print(
                "\n".join(
                    kube("get", "events", "--sort-by", ".lastTimestamp", check=False).splitlines()[
                        -25:
                    ]
                )
            )
            fleets = [fleet, *fleet.others] if fleet else []
            for pod in [pod for each in fleets for pod in each.watch.running()]:
                print(f"--- {pod.name}\n{kube.logs(pod.name, '--tail', '40')}")
                before = kube.run("logs", pod.name, "--previous", "--tail", "20", check=False)
                if before.returncode == 0:
                    print(f"--- {pod.name}, the container before\n{before.stdout}")
        # The next step starts from an empty cluster, even if this one left objects that cannot be
        # removed normally.
        self.clean_up()
        self.make_namespace(self.namespace, "restricted")

    def clean_up(self) -> None:
        """Removes everything that the run created."""
        fleet, self.fleet = self.fleet, None
        if fleet:
            fleet.end_load()
        while self.namespaces:
            name = self.namespaces.pop()
            # If a namespace has running pods when it is deleted, Kubernetes looks at it again only
            # after half of their grace period, which is minutes. So the pods go first.
            with contextlib.suppress(Failed):
                remove_pods(Kube(name))
            done = self.kube.run(
                *("delete", "namespace", name, "--ignore-not-found", "--wait", "--timeout", "150s"),
                check=False,
                timeout=180,
            )
            if done.returncode != 0:
                print(
                    f"the namespace {name} could not be removed: {done.stderr.strip()}", flush=True
                )

    def dry(self, steps: list[Step]) -> int:
        """Prints each step and renders its values, without a cluster. Returns the number of
        failures.
        """
        failed = 0
        for each in steps:
            print(f"{each.name}{' (needs --node-tool)' if each.nodes else ''}: {each.what}")
            try:
                self.render(each)
            except Failed as problem:
                failed += 1
                print(f"test k8s::dry::{each.name} ... FAILED: {problem}", flush=True)
            else:
                print(f"test k8s::dry::{each.name} ... ok", flush=True)
        print(
            f"\ntest result: {'FAILED' if failed else 'ok'}. "
            f"{len(steps) - failed} passed; {failed} failed; 0 ignored"
        )
        return failed

    def render(self, each: Step) -> None:
        """Renders a step's values, and prints the kinds of objects."""
        for arguments in [*([] if each.alone else [self.values()]), *each.values(self)]:
            kinds = [
                line.split()[1]
                for line in self.helm.template(self.RELEASE, arguments).stdout.splitlines()
                if line.startswith("kind: ")
            ]
            if not {"StatefulSet", "DaemonSet"} & set(kinds):
                raise Failed(f"helm {' '.join(arguments)} renders no nodes: {kinds}")
            print(f"  helm {' '.join(arguments)}\n    {', '.join(sorted(kinds))}")
        for bad, name in each.refused.items():
            done = self.helm.template(self.RELEASE, self.values(bad), check=False)
            if done.returncode == 0 or name not in done.stderr:
                raise Failed(f"helm takes {bad}, or does not say {name}: {done.stderr.strip()}")
            print(f"  helm --set {bad} is refused: {done.stderr.strip().splitlines()[-1]}")

    def table(self) -> str:
        """The results as a Markdown table."""
        lines = [
            "| step | what happens | longest write gap | full redundancy after | result |",
            "|---|---|---:|---:|---|",
        ]
        for row in self.rows:
            result = row.verdict if row.verdict != "ignored" else f"not run: {row.why}"
            lines.append(
                f"| {row.name} | {row.what} | {text(row.gap)} | {text(row.redundancy)} | {result} |"
            )
        return "\n".join(lines) + "\n"

    # --- nodes

    def tool(self, *words: str, timeout: float = 90) -> None:
        """Runs the program of `--node-tool`."""
        command(self.options.node_tool, *words, timeout=timeout)

    def afterwards(self, function: Callable, *arguments) -> None:
        """Calls the function at the end of the step, even if the step fails."""

        def quietly():
            with contextlib.suppress(Failed, subprocess.SubprocessError):
                function(*arguments)

        self.undo.callback(quietly)


def remove_pods(kube: Kube) -> None:
    """Removes the pods of a namespace and what would replace them, and waits for their end."""
    # As orphans, because their owners would give them the whole grace period.
    owners = "statefulsets,daemonsets,cronjobs,jobs"
    kube("delete", owners, "--all", "--cascade=orphan", "--wait=false")
    kube("delete", "pods", "--all", "--grace-period=1", "--wait=false")
    eventually("the pods to go", lambda: not kube.exists("pods"), 120, every=1)


def text(seconds: float | None) -> str:
    """Formats seconds for the table."""
    if seconds is None:
        return "–"
    return f"{seconds:.2f} s" if seconds < 10 else f"{seconds:.0f} s"
