"""Faults of machines: they stop, lose power or are disconnected. They need the program of
`--node-tool`.
"""

import json
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .fleet import Fleet
from .kube import Failed, Skipped, command, converges, eventually
from .run import Run, step


def spread(fleet: Fleet) -> dict[str, str]:
    """The machine of each member. Skips the step unless every member has its own."""
    nodes = {pod.member: pod.node for pod in fleet.pods()}
    if len(set(nodes.values())) != len(nodes):
        raise Skipped(f"needs a machine for each pod, but they run on {sorted(nodes.values())}")
    return nodes


def down(run: Run, action: str, *nodes: str) -> None:
    """Takes machines down in parallel. If the step fails, they are started at its end."""
    away = set(nodes)
    run.away |= away
    run.afterwards(lambda: back(run, *(away & run.away)))
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: run.tool("node", node, action), nodes))


def back(run: Run, *nodes: str) -> None:
    """Starts machines again, and waits until Kubernetes reports them as ready."""
    if not nodes:
        return
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: run.tool("node", node, "start"), nodes))
    run.away -= set(nodes)

    def all_ready():
        items = [each for each in run.kube.items("nodes") if each["metadata"]["name"] in nodes]
        return all(
            condition["status"] == "True"
            for each in items
            for condition in each["status"]["conditions"]
            if condition["type"] == "Ready"
        )

    eventually(f"{', '.join(nodes)} to be ready", all_ready, 90, every=0.5)


def goes_on(fleet: Fleet, writes: int = 1000) -> None:
    """Waits for this many more acknowledged writes, which take some seconds."""
    enough = fleet.load.ledger.count + writes
    eventually("the others to go on", lambda: fleet.load.ledger.count >= enough, 120, every=0.05)


def noticed(run: Run, node: str) -> None:
    """Waits until Kubernetes has noticed that a machine is down and removed its pod from the
    Services.
    """

    def away():
        conditions = run.kube.get("node", node)["status"]["conditions"]
        return any(each["type"] == "Ready" and each["status"] != "True" for each in conditions)

    eventually(f"Kubernetes to see that {node} is away", away, 90, every=0.5)


# `power-cut` also stops the machine, and loses unsynced data.
@step(
    "machine-stops",
    "the leader's machine stops, and starts again while the others serve",
    nodes=True,
    again=True,
)
def machine_stops(run: Run) -> None:
    fleet, nodes = run.fleet, spread(run.fleet)
    name = fleet.leader()
    before = {name: fleet.identities()[name]}
    down(run, "stop", nodes[name])
    noticed(run, nodes[name])
    goes_on(fleet)
    fleet.fault()
    back(run, nodes[name])
    fleet.whole(3, before)


@step(
    "power-cut",
    "the leader's machine loses power and unsynced data, and starts again",
    nodes=True,
)
def power_cut(run: Run) -> None:
    fleet, nodes = run.fleet, spread(run.fleet)
    name = fleet.leader()
    before = {name: fleet.identities()[name]}
    down(run, "powercut", nodes[name])
    goes_on(fleet)
    fleet.fault()
    back(run, nodes[name])
    fleet.whole(3, before)
    if fleet.identities()[name][2] != before[name][2]:
        raise Failed("it came back as another member")


MISSING = ["image.tag=missing"]


@step(
    "upgrade-with-one-down",
    "a machine loses power, then `helm upgrade` to a missing image: the others keep their majority",
    nodes=True,
    values=lambda run: [run.values(*MISSING)],
)
def upgrade_with_one_down(run: Run) -> None:
    fleet, nodes = run.fleet, spread(run.fleet)
    # Kubernetes replaces the pod with the highest ordinal first, and waits until it is ready.
    lost, replaced = min(fleet.names(), key=int), max(fleet.names(), key=int)
    before, pod = fleet.identities(), fleet.pod(replaced).name
    down(run, "powercut", nodes[lost])
    noticed(run, nodes[lost])
    fleet.helm.upgrade(fleet.release, run.values(*MISSING))

    def waits():
        return "no majority without this node" in fleet.kube.logs(pod, "--tail", "20")

    converges("the stopping pod to say that it waits", waits, 60, every=0.5)
    goes_on(fleet)
    fleet.fault()
    back(run, nodes[lost])

    def fails():
        containers = fleet.kube.get("pod", pod)["status"].get("containerStatuses", [])
        return any("image" in str(each["state"].get("waiting")).lower() for each in containers)

    eventually("the new pod to miss its image", fails, 90, every=0.5)
    goes_on(fleet)
    fleet.helm.run("rollback", fleet.release)
    fleet.whole(3, {name: before[name] for name in (lost, replaced)})


# `tests/system/host` does this without a cluster.
@step(
    "power-cut-of-all",
    "all machines lose power at once, and start again",
    nodes=True,
    again=True,
)
def power_cut_of_all(run: Run) -> None:
    fleet = run.fleet
    cluster, before = fleet.cluster_id(), fleet.identities()
    machines = [node["metadata"]["name"] for node in run.kube.items("nodes")]
    fleet.fault()
    down(run, "powercut", *machines)
    back(run, *machines)
    fleet.whole(3, before, seconds=240)
    if fleet.cluster_id() != cluster:
        raise Failed("another cluster came back")


@step(
    "machine-cut-off",
    "the leader's machine is disconnected from all others, then reconnected",
    nodes=True,
)
def machine_cut_off(run: Run) -> None:
    fleet, nodes = run.fleet, spread(run.fleet)
    name = fleet.leader()
    run.afterwards(run.tool, "heal")
    run.tool("node", nodes[name], "cut")
    noticed(run, nodes[name])
    goes_on(fleet)
    fleet.fault()
    run.tool("node", nodes[name], "join")
    fleet.whole(3)


@step(
    "cut-one-from-another",
    "the connection between the leader and one follower fails, then works again",
    nodes=True,
)
def cut_one_from_another(run: Run) -> None:
    fleet, nodes = run.fleet, spread(run.fleet)
    leader = fleet.leader()
    other = random.choice([name for name in nodes if name != leader])
    run.afterwards(run.tool, "heal")
    run.tool("part", nodes[leader], nodes[other])
    goes_on(fleet)
    fleet.fault()
    run.tool("heal")
    fleet.whole(3)


@step(
    "dns-down",
    "all pods are replaced while DNS is down; they wait and form a cluster once it is back",
    nodes=True,
    again=True,
)
def dns_down(run: Run) -> None:
    fleet = run.fleet
    found = json.loads(
        command(
            "kubectl",
            "get",
            "deployments",
            "--namespace",
            "kube-system",
            "--selector",
            "k8s-app=kube-dns",
            "--output",
            "json",
        ).stdout
    )["items"]
    if not found:
        raise Skipped("DNS is not a Deployment with the label k8s-app=kube-dns")
    names = {each["metadata"]["name"]: each["spec"]["replicas"] for each in found}

    def dns(counts: dict[str, int]) -> None:
        for name, count in counts.items():
            command(
                "kubectl",
                "--namespace",
                "kube-system",
                "scale",
                f"deployment/{name}",
                f"--replicas={count}",
            )

    before = fleet.identities()
    run.afterwards(dns, names)
    dns(dict.fromkeys(names, 0))
    eventually(
        "DNS to be gone",
        lambda: (
            not json.loads(
                command(
                    "kubectl",
                    "get",
                    "pods",
                    "--namespace",
                    "kube-system",
                    "--selector",
                    "k8s-app=kube-dns",
                    "--output",
                    "json",
                ).stdout
            )["items"]
        ),
    )
    fleet.kube("delete", "pod", *[pod.name for pod in fleet.pods()], "--wait=false")

    def waits():
        statuses = fleet.statuses()
        if len(statuses) != 3 or any(
            fleet.identities()[name] == who for name, who in before.items()
        ):
            raise Failed(f"members {sorted(statuses)} run")
        return all(status.not_ready_because for status in statuses.values())

    converges("all pods to run again, and to say why they are not ready", waits, 120)
    fleet.fault()
    dns(names)
    fleet.whole(3, before)
    pods = fleet.kube.items("pods", "--selector", fleet.selector)
    if any(each["restartCount"] for pod in pods for each in pod["status"]["containerStatuses"]):
        raise Failed("a node gave up while DNS was down")


@step(
    "api-server-down",
    "the leader's container restarts while the API server hangs",
    nodes=True,
)
def api_server_down(run: Run) -> None:
    fleet = run.fleet
    state = Path(os.environ.get("LARDER_K8S_STATE", "/var/lib/larder-k8s"))
    record = state / "run" / "kube-apiserver"
    if not record.exists():
        raise Skipped("the API server's process is not known")
    api = int(record.read_text())
    name = fleet.leader()
    before, pod = {name: fleet.identities()[name]}, fleet.pod(name)
    (status,) = fleet.kube.get("pod", pod.name)["status"]["containerStatuses"]
    container = status["containerID"].removeprefix("containerd://")
    run.afterwards(os.kill, api, signal.SIGCONT)
    os.kill(api, signal.SIGSTOP)
    goes_on(fleet)
    fleet.fault()
    command(
        "ctr",
        "--address",
        state / "node" / pod.node / "containerd.sock",
        "--namespace",
        "k8s.io",
        "tasks",
        "kill",
        "--signal",
        "SIGTERM",
        container,
    )

    def restarted():
        return fleet.is_whole(3, before)

    fleet.target = {}
    eventually("three members to be whole without an API server", restarted, 120)
    os.kill(api, signal.SIGCONT)
    fleet.whole(3, before)
