"""Everyday events of a cluster: lost pods and volumes, upgrades, scaling, and drained machines."""

import json
import random
import re

import grpc
from larder.v1 import cache_pb2

from .fleet import Fleet
from .kube import Failed, Skipped, Violated, command, converges, eventually, ready
from .load import Endpoint, Keys
from .run import Run, step


def delete_pods(fleet: Fleet, names: list[str], volumes: bool = False) -> dict:
    """Deletes the pods of these members (and their claims), and returns their identities."""
    before = {name: who for name, who in fleet.identities().items() if name in names}
    pods = [fleet.pod(name) for name in names]
    claims = [claim for pod in pods for claim in fleet.claims(pod)] if volumes else []
    if volumes and len(claims) != len(names):
        raise Failed(f"{len(names)} pods have {len(claims)} claims: {claims}")
    fleet.fault()
    if claims:
        # The claims disappear after their pods. Until then Kubernetes creates no new pod.
        fleet.kube("delete", "persistentvolumeclaim", *claims, "--wait=false")
    fleet.kube("delete", "pod", *[pod.name for pod in pods], "--wait=false")
    return before


def raft_ids(who: dict) -> set[int]:
    return {raft_id for _, _, raft_id in who.values()}


@step(
    "install",
    "a new installation with three nodes, then `helm test`",
    alone=True,
    values=lambda run: [run.values()],
)
def install(run: Run) -> None:
    fleet = run.install()
    said = run.helm.test(run.RELEASE)
    if "Succeeded" not in said:
        raise Failed(f"helm test: {said}")


BACKUPS = ["backup.schedule=0 3 1 1 *", "backup.keep=2"]


@step(
    "backup",
    "the chart's job makes three backups and keeps two; its other job restores a lost key",
    values=lambda run: [run.values(*BACKUPS)],
)
def backup(run: Run) -> None:
    fleet = run.fleet
    fleet.helm.upgrade(fleet.release, run.values(*BACKUPS))
    cron_job = f"{fleet.release}-backup"

    def said(job: str) -> str:
        """Waits for the end of a job, and returns its output."""

        def ended():
            status = fleet.kube.get("job", job)["status"]
            if status.get("failed"):
                raise Violated(fleet.kube("logs", f"job/{job}", check=False))
            return status.get("succeeded")

        eventually(f"job {job} to end", ended, 90, every=0.5)
        return fleet.kube("logs", f"job/{job}")

    pod = fleet.pods()[0].name
    fleet.kube.larder(pod, "set", "precious", "saved")
    for number in range(3):
        fleet.kube("create", "job", f"backup-{number}", f"--from=cronjob/{cron_job}")
        output = said(f"backup-{number}")
        if (number == 2) != ("removed 1 old backup" in output):
            raise Failed(f"backup {number} of 3 said: {output}")
    fleet.kube.larder(pod, "delete", "precious")
    fleet.helm.upgrade(fleet.release, run.values(*BACKUPS, "restore.enabled=true"))
    (job,) = fleet.kube.items("jobs", "--selector", "app.kubernetes.io/component=restore")
    said(job["metadata"]["name"])
    found = fleet.kube.larder(pod, "get", "precious").stdout.strip()
    if found != "saved":
        raise Failed(f"the restored key has the value {found!r}")


# `upgrade` also replaces the pods in turn.
@step(
    "delete-pods-in-turn",
    "each pod is deleted in turn, after the cluster has recovered",
    again=True,
)
def delete_pods_in_turn(run: Run) -> None:
    fleet = run.fleet
    for name in fleet.names():
        before = delete_pods(fleet, [name])
        fleet.whole(3, before)
        if raft_ids(before) - raft_ids(fleet.identities()):
            raise Failed(f"member {name} came back over its volume as another member")


@step("delete-all-pods", "all pods are deleted at once")
def delete_all_pods(run: Run) -> None:
    fleet = run.fleet
    cluster, before = fleet.cluster_id(), delete_pods(fleet, fleet.names())
    fleet.whole(3, before)
    if fleet.cluster_id() != cluster or raft_ids(fleet.identities()) != raft_ids(before):
        raise Failed("the cluster id or the members changed, although the volumes are the same")


@step("lose-a-volume", "a pod is deleted with its volume: a new member takes its name")
def lose_a_volume(run: Run) -> None:
    fleet = run.fleet
    cluster, name = fleet.cluster_id(), random.choice(fleet.names())
    before = delete_pods(fleet, [name], volumes=True)
    fleet.whole(3, before)
    if fleet.cluster_id() != cluster:
        raise Failed("another cluster")
    if raft_ids(fleet.identities()) & raft_ids(before):
        raise Failed(f"member {name} came back without its volume as the member that it was")


@step(
    "lose-two-volumes",
    "two of three pods are deleted with their volumes: no writes until `larder recover`",
)
def lose_two_volumes(run: Run) -> None:
    fleet = run.fleet
    cluster, survivor = fleet.cluster_id(), random.choice(fleet.names())
    lost = [name for name in fleet.names() if name != survivor]
    # Ensures that the survivor has every acknowledged write. Writes that only the other two have
    # would be lost.
    fleet.load.pause()
    fleet.whole(3)
    before = delete_pods(fleet, lost, volumes=True)

    def waits():
        statuses = fleet.statuses()
        if len(statuses) != 3 or any(fleet.identities()[name] == before[name] for name in lost):
            raise Failed(f"members {sorted(statuses)} run")
        silent = [
            name
            for name, status in statuses.items()
            if status.ready or not status.not_ready_because
        ]
        if silent:
            raise Failed(f"members {silent} are ready, or do not say why not")
        return {name: "; ".join(status.not_ready_because) for name, status in statuses.items()}

    why = converges("all three to wait and to say why", waits, 90)
    for name, reasons in why.items():
        print(f"  member {name} waits: {reasons}")
    # Not earlier: the deleted pods serve until they have ended, and writes that only they
    # acknowledge would be lost.
    fleet.load.resume()

    entries = fleet.load.ledger.entries.values()
    eventually(
        "a write to be tried",
        lambda: any(entry.attempted > entry.acknowledged for entry in entries),
        30,
    )
    pod = fleet.pod(survivor).name
    page = fleet.kube.run(
        "get",
        "--raw",
        f"/api/v1/namespaces/{fleet.kube.namespace}/pods/{pod}:7402/proxy/readyz",
        check=False,
    )
    # kubectl replaces the page of a 503 by its own error message.
    if page.returncode == 0 or "ServiceUnavailable" not in page.stderr:
        raise Failed(f"/readyz of the survivor: {page.stdout} {page.stderr}")
    if fleet.load.ledger.count:
        raise Failed(f"{fleet.load.ledger.count} writes were acknowledged by one of three")
    fleet.kube.larder(pod, "recover", "--confirm", cluster)
    fleet.whole(3, before)
    if fleet.cluster_id() == cluster:
        raise Failed(
            "the recovered cluster kept its old id, so members of the lost one could join it"
        )
    if raft_ids(fleet.identities()) & raft_ids(before):
        raise Failed("a lost member is a member of the recovered cluster")


UPGRADED = ["config.log_level=debug", "podAnnotations.upgraded=yes"]


@step(
    "upgrade",
    "`helm upgrade` with new settings: pods are replaced one by one",
    values=lambda run: [run.values(*UPGRADED)],
)
def upgrade(run: Run) -> None:
    fleet = run.fleet
    before = fleet.identities()
    fleet.fault()
    fleet.helm.upgrade(fleet.release, run.values(*UPGRADED))
    fleet.kube(
        "rollout", "status", f"statefulset/{fleet.release}", "--timeout", "180s", timeout=200
    )
    fleet.whole(3, before)
    pods = fleet.kube.items("pods", "--selector", fleet.selector)
    if any(pod["metadata"]["annotations"].get("upgraded") != "yes" for pod in pods):
        raise Failed("a pod has the former settings")


def scale(run: Run, way, counts: list[int]) -> None:
    """Scales to each count in turn. Members that stay must not restart."""
    fleet = run.fleet
    for count in counts:
        before = fleet.identities()
        fleet.fault()
        way(count)
        fleet.whole(count)
        after = fleet.identities()
        restarted = [name for name in before.keys() & after.keys() if before[name] != after[name]]
        if restarted:
            raise Failed(f"scaling to {count} restarted members {sorted(restarted)}")


# `scale-5-1-3` also scales up and down, and `example-one-node` scales by `helm upgrade`.
@step(
    "scale-by-helm",
    "3 to 5 to 3 by `helm upgrade`",
    values=lambda run: [run.values("replicas=5"), run.values("replicas=3")],
    again=True,
)
def scale_by_helm(run: Run) -> None:
    # First restores the default values, because other values would restart the pods.
    run.fleet.helm.upgrade(run.fleet.release, run.values())
    run.fleet.kube(
        "rollout", "status", f"statefulset/{run.fleet.release}", "--timeout", "180s", timeout=200
    )
    run.fleet.whole(3)
    run.fleet.redundancy = None
    run.fleet.load.ledger.begin()
    scale(
        run,
        lambda count: run.fleet.helm.upgrade(run.fleet.release, run.values(f"replicas={count}")),
        [5, 3],
    )


def kubectl_scale(run: Run):
    return lambda count: run.fleet.kube.replicas(f"statefulset/{run.fleet.release}", count)


# `scale-5-1-3` covers this and more.
@step(
    "scale-by-kubectl",
    "3 to 5 to 3 by `kubectl scale`, with the volumes that were kept",
    again=True,
)
def scale_by_kubectl(run: Run) -> None:
    scale(run, kubectl_scale(run), [5, 3])


@step("scale-5-1-3", "5 to 1 at once by `kubectl scale`, then back to 3")
def scale_to_one(run: Run) -> None:
    scale(run, kubectl_scale(run), [5, 1, 3])


@step("drain", "a machine is drained; while its pod is away, evicting another one is refused")
def drain(run: Run) -> None:
    fleet = run.fleet
    on = {}
    for pod in fleet.pods():
        on.setdefault(pod.node, []).append(pod.member)
    alone = [node for node, names in on.items() if len(names) == 1]
    if not alone:
        raise Skipped("needs a node with one pod on it")
    name = on[alone[0]][0]
    before = {name: fleet.identities()[name]}
    # No other machine may take the pod, so it stays away until the step allows it.
    nodes = [
        node["metadata"]["name"]
        for node in fleet.kube.items("nodes")
        if not node["spec"].get("unschedulable")
    ]
    run.afterwards(command, "kubectl", "uncordon", *nodes)
    fleet.kube("cordon", *nodes)
    fleet.fault()
    fleet.kube(
        "drain",
        alone[0],
        "--ignore-daemonsets",
        "--delete-emptydir-data",
        "--pod-selector",
        fleet.selector,
        "--timeout",
        "90s",
    )
    # The disruption budget notices the missing pod at once. An eviction before that is refused as
    # well.
    other = next(each for each in fleet.names() if each != name)
    refused = fleet.kube.evict(fleet.pod(other).name)
    if refused.returncode == 0 or "disruption budget" not in refused.stderr:
        raise Failed(f"a second eviction was not refused: {refused.stdout} {refused.stderr}")
    if other not in fleet.names():
        raise Failed(f"member {other} was evicted")
    fleet.kube("uncordon", *nodes)
    fleet.whole(3, before)
    # Now the other pod may be evicted.
    before = {other: fleet.identities()[other]}
    fleet.fault()
    eventually(
        "the eviction to be allowed",
        lambda: fleet.kube.evict(fleet.pod(other).name).returncode == 0,
        30,
    )
    fleet.whole(3, before)


@step("reinstall", "`helm uninstall` and `helm install` with the volumes that were kept")
def reinstall(run: Run) -> None:
    fleet = run.fleet
    cluster, before = fleet.cluster_id(), fleet.identities()
    fleet.uninstall()
    fleet.install()
    fleet.whole(3, before)
    if fleet.cluster_id() != cluster or raft_ids(fleet.identities()) != raft_ids(before):
        raise Failed("the cluster id or the members changed, although the volumes were kept")


@step(
    "client-pod",
    "the chart's example of a client's pod: the connection ConfigMap by `envFrom`, and no flags",
)
def client_pod(run: Run) -> None:
    fleet = run.fleet
    source = (run.chart / "examples" / "client-pod.yaml").read_text()
    pod = json.loads(
        fleet.kube(
            "create", "--dry-run=client", "--output", "json", "--filename", "-", stdin=source
        )
    )
    containers = [*pod["spec"]["initContainers"], *pod["spec"]["containers"]]
    for container in containers:
        if container.get("env") or any(word.startswith("-") for word in container["args"]):
            raise Failed(f"the example should have no flags or variables: {container}")
        # Only the image is changed, because users copy the example as it is.
        container["image"] = run.options.image
    name, last = pod["metadata"]["name"], containers[-1]["name"]
    run.afterwards(fleet.kube, "delete", "pod", name, "--ignore-not-found")
    fleet.kube.apply(pod)

    def ended():
        phase = fleet.kube.get("pod", name)["status"].get("phase")
        return phase if phase in ("Succeeded", "Failed") else None

    phase = eventually("the client's pod to end", ended, 60, every=0.5)
    said = "".join(
        fleet.kube("logs", name, "--container", container["name"], check=False)
        for container in containers
    )
    if phase != "Succeeded" or "hello from a pod" not in fleet.kube(
        "logs", name, "--container", last
    ):
        raise Failed(f"the client's pod {phase}: {said}")


@step("strangers", "a client needs a token, but no TLS, as the installation's notes say")
def strangers(run: Run) -> None:
    fleet = run.fleet
    address, keys = fleet.endpoints.pick(0).address, fleet.endpoints.keys
    plain = Endpoint(address)
    for metadata, wanted in (
        ([], grpc.StatusCode.UNAUTHENTICATED),
        ([("authorization", "Bearer wrong-" + keys.token)], grpc.StatusCode.UNAUTHENTICATED),
        ([("authorization", "Bearer " + keys.token)], grpc.StatusCode.OK),
    ):
        request = cache_pb2.SetRequest(key=b"greeting", value=b"hello")
        try:
            plain.cache.Set(request, metadata=metadata, timeout=5)
            found = grpc.StatusCode.OK
        except grpc.RpcError as error:
            found = error.code()
        if found != wanted:
            raise Failed(f"{found} instead of {wanted}")
    plain.channel.close()


# `server::keys_secret` tests this without a cluster. Here it takes a minute.
@step("replace-keys", "the Secret is deleted: all nodes accept the new and the old token", again=True)
def replace_keys(run: Run) -> None:
    fleet = run.fleet
    old, secret = fleet.endpoints.keys, fleet.endpoints.secret
    fleet.kube("delete", "secret", secret)
    new = eventually("a node to make new keys", lambda: Keys.of(fleet.kube, secret), 90)
    if new.token == old.token:
        raise Failed("the new Secret has the old token")
    for _, endpoint in fleet.endpoints.all():
        # The nodes show their old certificate for five more minutes.
        other = Endpoint(endpoint.address, Keys(old.authority, new.token))
        converges("a node to accept the new token", other.status, 90)
        other.channel.close()
        endpoint.status()


BAD_VALUES = {"maxVoters=4": "maxVoters", "replicas=-1": "replicas", "mode=daemonset": "seedNodes"}


@step(
    "bad-values",
    "helm refuses an even maxVoters, negative replicas and a DaemonSet without seeds",
    alone=True,
    refused=BAD_VALUES,
)
def bad_values(run: Run) -> None:
    for bad, name in BAD_VALUES.items():
        done = run.helm.install("refused", run.values(bad), check=False)
        if done.returncode == 0 or name not in done.stderr:
            raise Failed(f"{bad}: helm ended with {done.returncode}: {done.stderr}")
        if run.kube.exists(
            "statefulset,configmap,service", "--selector", "app.kubernetes.io/instance=refused"
        ):
            raise Failed(f"{bad}: helm installed objects although it failed")


@step(
    "role-missing",
    "a node without its RoleBinding serves, and logs one line about the missing right",
    alone=True,
    values=lambda run: [run.values("replicas=0", "keys.enabled=false")],
)
def role_missing(run: Run) -> None:
    fleet = run.prepare(run.values("replicas=0", "keys.enabled=false"))
    fleet.install()
    fleet.kube("delete", "rolebinding", fleet.release)
    fleet.fault()
    fleet.kube.replicas(f"statefulset/{fleet.release}", 1)
    fleet.whole(1)
    fleet.start_load()

    def told():
        lines = [
            line
            for line in fleet.kube.logs(f"{fleet.release}-0").splitlines()
            if re.search("denied|forbidden|Role", line)
        ]
        return lines or None

    lines = converges("the log to say what is missing", told, 60)
    if len(lines) > 1:
        raise Failed(f"the log says it {len(lines)} times: {lines}")
    print(f"  logged: {lines[0]}")
    # Without the API, a restart must not hang.
    before = delete_pods(fleet, ["0"])
    fleet.whole(1, before)
    pod = fleet.kube.get("pod", f"{fleet.release}-0")
    if not ready(pod) or any(each["restartCount"] for each in pod["status"]["containerStatuses"]):
        raise Failed("the pod was restarted")
