"""One installation of the chart with its load."""

import time

from .kube import Failed, Helm, Kube, Violated, eventually, ready
from .load import Endpoints, Load
from .watch import Pod, Watch

# A member's identity: its incarnation, boot counter and Raft id.
Identity = tuple[str, int, int]


def voters_of(count: int, most: int = 5) -> int:
    """The number of voters among `count` members: the largest odd number, at most `most`."""
    count = min(count, most)
    return count if count % 2 else max(count - 1, 0)


class Fleet:
    """The pods of one shard of a release, and the client that checks its acknowledged writes."""

    def __init__(
        self, kube: Kube, helm: Helm, release: str, values: list[str], reach: str, shard: int = 0
    ):
        self.kube, self.helm, self.release, self.values = kube, helm, release, values
        suffix = f"-shard{shard}" if shard else ""
        # The name of the shard's StatefulSet.
        self.name = release + suffix
        self.selector = (
            f"app.kubernetes.io/instance={release},app.kubernetes.io/component=node{suffix}"
        )
        # In shard 0: the other shards.
        self.others: list[Fleet] = []
        self.watch = Watch(kube, self.selector)
        secret = None if "keys.enabled=false" in values else f"{release}-keys"
        self.endpoints = Endpoints(kube, self.watch, reach, secret)
        self.load: Load | None = None
        # The start of the current fault, the longest time from a fault to full redundancy, and the
        # commit index at the last poll.
        self.began = time.monotonic()
        self.redundancy: float | None = None
        self.target: dict[str, int] = {}

    # --- installation

    def install(self, more: list[str] | None = None) -> None:
        """Installs the chart. `whole` waits for the result."""
        self.fault()
        self.helm.install(self.release, self.values + (more or []))

    def add_shard(self) -> "Fleet":
        """Follows the pods of the next shard. Does not create them."""
        number = len(self.others) + 1
        other = Fleet(self.kube, self.helm, self.release, self.values, self.endpoints.reach, number)
        other.endpoints.token = self.endpoints.token
        self.others.append(other)
        return other

    def start_load(self) -> None:
        """Starts the writers and readers."""
        if self.load is None:
            self.load = Load(self.endpoints, self.name)
        self.load.resume()

    def uninstall(self) -> None:
        """Removes the release and waits until its pods are gone. The volumes stay."""
        self.helm.uninstall(self.release)
        eventually(
            "the pods of the release to go",
            lambda: not self.kube.items("pods", "--selector", self.selector),
            120,
            every=1,
        )

    def end_load(self) -> None:
        """Stops the writers, the readers and the watch."""
        for other in self.others:
            other.end_load()
        if self.load:
            self.load.stop()
        self.watch.stop()
        self.endpoints.stop()

    def remove(self) -> None:
        """Ends the load, and removes the release with its volumes."""
        self.end_load()
        self.uninstall()
        self.kube(
            "delete", "persistentvolumeclaims", "--selector", self.selector, "--ignore-not-found"
        )

    # --- state

    def pods(self) -> list[Pod]:
        """The running pods that are not being deleted."""
        return [pod for pod in self.watch.running() if not pod.deleting]

    def pod(self, name: str) -> Pod:
        """The pod of this member."""
        for pod in self.pods():
            if pod.member == name:
                return pod
        raise Failed(f"there is no running pod of member {name}")

    def names(self) -> list[str]:
        """The names of the members with running pods."""
        return [pod.member for pod in self.pods()]

    def statuses(self) -> dict:
        """Each node's own status. Fails if one does not answer."""
        answers = {}
        for pod, endpoint in self.endpoints.all():
            if not pod.deleting:
                answers[pod.member] = endpoint.status()
        return answers

    def identities(self) -> dict[str, Identity]:
        """The identity of each running member."""
        return {
            name: (s.incarnation, s.boot_counter, s.header.node.id)
            for name, s in self.statuses().items()
        }

    def leader(self) -> str:
        """The name of the leader."""

        def known():
            return next(
                (name for name, status in self.statuses().items() if status.role == 1), None
            )

        return eventually("a leader", known, 30)

    def cluster_id(self) -> str:
        """The cluster id, which all nodes must share."""
        found = {status.header.cluster_id for status in self.statuses().values()}
        if len(found) != 1:
            raise Violated(f"the nodes are of {len(found)} clusters: {sorted(found)}")
        return found.pop()

    def claims(self, pod: Pod) -> list[str]:
        """The names of a pod's volume claims."""
        volumes = self.kube.get("pod", pod.name)["spec"]["volumes"]
        return [
            each["persistentVolumeClaim"]["claimName"]
            for each in volumes
            if "persistentVolumeClaim" in each
        ]

    # --- full redundancy

    def fault(self) -> None:
        """Starts the clock for the time to full redundancy."""
        self.began = time.monotonic()

    def whole(
        self, count: int, changed: dict[str, Identity] | None = None, seconds: float = 150
    ) -> None:
        """Waits for full redundancy, and then until Kubernetes reports every pod as ready.

        Full redundancy means: exactly `count` nodes run and are members of one cluster, the right
        number of them vote, and each has everything that was committed at the previous poll.
        `changed` are identities that must have been replaced. Without them, the state before a
        fault takes effect would pass.
        """
        if self.endpoints.way is None:
            self.endpoints.choose()
        self.target = {}
        eventually(
            f"{count} members to be whole", lambda: self.is_whole(count, changed or {}), seconds
        )
        took = time.monotonic() - self.began
        self.redundancy = max(took, self.redundancy or 0.0)
        self.settled(count)

    def settled(self, count: int) -> None:
        """Waits until Kubernetes reports every pod as ready."""

        def all_ready():
            pods = self.kube.items("pods", "--selector", self.selector)
            late = [pod["metadata"]["name"] for pod in pods if not ready(pod)]
            if late or len(pods) != count:
                raise Failed(f"{len(pods)} pods, not ready: {', '.join(late) or 'none'}")
            return True

        eventually(f"{count} pods to be ready", all_ready, 120, every=0.5)

    def is_whole(self, count: int, changed: dict[str, Identity]) -> bool:
        """Checks for full redundancy once. Raises what is missing."""
        names = self.names()
        if len(names) != count or len(set(names)) != count:
            raise Failed(f"{len(names)} pods run: {names}")
        statuses = self.statuses()
        if sorted(statuses) != sorted(names):
            raise Failed(f"only {sorted(statuses)} can be asked")
        self.cluster_id()
        for name, status in statuses.items():
            if status.header.node.name != name:
                raise Violated(
                    f"the pod of member {name} says that it is member {status.header.node.name}"
                )
            if not status.ready:
                raise Failed(f"member {name} is not ready: {'; '.join(status.not_ready_because)}")
            if changed.get(name) == (
                status.incarnation,
                status.boot_counter,
                status.header.node.id,
            ):
                raise Failed(f"member {name} is still the process from before")
        leaders = [name for name, status in statuses.items() if status.role == 1]
        if len(leaders) != 1:
            raise (Violated if leaders else Failed)(f"{len(leaders)} nodes lead: {leaders}")
        self.members_are_whole(leaders[0], statuses)
        return True

    def members_are_whole(self, leader: str, statuses: dict) -> None:
        """Checks the membership and the replication as the leader sees them."""
        members = self.endpoints.of(self.pod(leader)).members().members
        known = sorted(member.node.name for member in members)
        if known != sorted(statuses):
            raise Violated(f"the members are {known}, the pods {sorted(statuses)}")
        voters = sum(member.voter for member in members)
        if voters != voters_of(len(members)):
            raise Violated(f"{voters} of {len(members)} vote")
        for member in members:
            status = statuses[member.node.name]
            if member.node.id != status.header.node.id:
                raise Violated(f"member {member.node.name} is not the member of that name")
        behind = [
            member.node.name
            for member in members
            if not member.leader and member.matched_index < self.target.get(leader, 2**63)
        ]
        self.target = {leader: statuses[leader].committed_index}
        if behind:
            raise Failed(f"members {behind} are behind")
