"""A full installation with the chart's memory limit, under the heaviest load of `larder bench`."""

import os

from larder.v1 import cache_pb2

from .bench import NAME, SUMMARY, example_pod
from .fleet import Fleet
from .kube import Failed, Violated, eventually
from .run import Run, step

LOAD = (
    "bench --mode pipeline --clients 256 --connections 256 --depth 4 --value-size 1000000"
    " --keys 10 --evict"
)
# More than the usable memory of 315 MiB.
BATCHES, KEYS_OF_BATCH, VALUE_BYTES = 360, 250, 4000


def fill(fleet: Fleet) -> None:
    """Writes keys until the cluster evicts."""
    value = os.urandom(VALUE_BYTES)

    def write(batch: int) -> bool:
        keys = (f"fill/{batch}/{number}".encode() for number in range(KEYS_OF_BATCH))
        sets = [{"set": {"key": key, "value": value}} for key in keys]
        request = cache_pb2.BatchRequest(operations=sets)
        return bool(fleet.endpoints.pick(0).cache.Batch(request, timeout=60))

    for batch in range(BATCHES):
        eventually("a batch of keys", lambda batch=batch: write(batch))
    first = (f"fill/0/{number}".encode() for number in range(KEYS_OF_BATCH))
    if all(fleet.endpoints.pick(0).get(key, 60).version for key in first):
        raise Failed("the cluster has evicted nothing, so it is not full")


@step(
    "full-memory",
    "full nodes with the default values survive 256 pipelines of 1 MB values without a restart",
    alone=True,
    slow=True,
    values=lambda run: [run.image_values()],
)
def full_memory(run: Run) -> None:
    fleet = run.prepare(run.image_values())
    fleet.install()
    fleet.whole(3)
    fill(fleet)
    pod = example_pod(run, fleet, LOAD)
    # The load generator has 1 GB in flight.
    del pod["spec"]["containers"][0]["resources"]["limits"]
    run.afterwards(fleet.kube, "delete", "pod", NAME, "--ignore-not-found")
    fleet.kube.apply(pod)

    def has_ended() -> bool:
        return fleet.kube.get("pod", NAME)["status"].get("phase") in ("Succeeded", "Failed")

    eventually("`larder bench` to end", has_ended, 300, every=1)
    report = fleet.kube("logs", NAME)
    print(report)
    for node in fleet.kube.items("pods", "--selector", fleet.selector):
        for container in node["status"]["containerStatuses"]:
            if container["restartCount"] or "running" not in container["state"]:
                raise Violated(f"{node['metadata']['name']} has ended: {container}")
    if not SUMMARY.search(report):
        raise Failed("`larder bench` has no report")
    fleet.whole(3)
