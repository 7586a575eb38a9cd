"""`larder bench` in a pod, as in the chart's example, from the start of a step to its end."""

import json
import re
from dataclasses import dataclass

from .fleet import Fleet
from .kube import Failed, Violated, converges, eventually
from .run import Run

NAME = "larder-bench"
# Half reads and half writes, at a rate that leaves CPU for the rest. The step ends it earlier.
LOAD = "bench --workload ycsb-a --keys 2000 --clients 8 --rate 200 --warm-up 0s --duration 40m"
PROGRESS = re.compile(r"^ *\d+s +(\d+) ops/s +p99 +([\d.]+) ms +(\d+) errors$", re.MULTILINE)
SUMMARY = re.compile(r"^(?:(\d+) misses, )?(?:no errors|errors: .*)$", re.MULTILINE)


@dataclass(frozen=True)
class Second:
    """A line of progress."""

    operations: int
    p99_ms: float
    errors: int


def example_pod(run: Run, fleet: Fleet, load: str) -> dict:
    """The pod of the chart's example, with these arguments."""
    example = run.chart / "examples" / "bench-job.yaml"
    job = fleet.kube("create", "--dry-run=client", "--output", "json", "--filename", example)
    pod = json.loads(job)["spec"]["template"]
    pod["metadata"]["name"] = NAME
    (container,) = pod["spec"]["containers"]
    container.update(image=run.options.image, args=load.split())
    container["resources"]["requests"]["cpu"] = "50m"
    return {"apiVersion": "v1", "kind": "Pod", **pod}


class Bench:
    """One run. It writes all its keys first and deletes none, so a miss is a lost key."""

    def __init__(self, run: Run, fleet: Fleet):
        self.kube = fleet.kube
        # How many seconds `lap` has returned.
        self.counted = 0
        pod = example_pod(run, fleet, LOAD)
        # Not beside a pod of this shard, whose machine may lose power.
        labels = dict(label.split("=") for label in fleet.selector.split(","))
        apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
        pod["spec"]["affinity"] = {
            "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}
        }
        run.afterwards(self.kube, "delete", "pod", NAME, "--ignore-not-found")
        self.kube.apply(pod)
        eventually("`larder bench` to begin", self.seconds, 180, every=1)

    def ended(self) -> bool:
        containers = self.kube.get("pod", NAME)["status"].get("containerStatuses", [])
        return any("terminated" in each["state"] for each in containers)

    def seconds(self) -> list[Second]:
        """The progress so far."""
        ended, log = self.ended(), self.kube("logs", NAME)
        if ended:
            raise Violated(f"`larder bench` has ended early: {log[-2000:]}")
        return [Second(int(a), float(b), int(c)) for a, b, c in PROGRESS.findall(log)]

    def lap(self) -> list[Second]:
        """Waits for three new seconds without an error. Returns all seconds since the last call."""
        known = len(self.seconds())

        def calm() -> list[Second]:
            seconds = self.seconds()
            last = seconds[known:][-3:]
            if len(last) < 3 or any(each.errors or not each.operations for each in last):
                raise Failed(str(last))
            return seconds

        seconds = converges("`larder bench` to work without errors", calm, 120, every=1)
        lap, self.counted = seconds[self.counted :], len(seconds)
        return lap

    def finish(self) -> str:
        """Ends the run, and returns its report. Fails if a key was ever missing."""
        # Kubernetes then sends SIGTERM, and keeps the pod with its log.
        self.kube("patch", "pod", NAME, "--patch", '{"spec": {"activeDeadlineSeconds": 1}}')
        eventually("`larder bench` to end", self.ended, 180, every=1)
        report = PROGRESS.sub("", self.kube("logs", NAME)).strip()
        summary = SUMMARY.search(report)
        if not summary or summary[1] or "some keys are left" in report:
            raise Failed(f"`larder bench` has no report, missed keys, or left some: {report}")
        return report
