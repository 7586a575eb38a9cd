"""The life of an installation with shards, from the previous release."""

import contextlib
import json
import tempfile
import threading
from pathlib import Path

import grpc
from larder.v1 import shard_pb2, shard_pb2_grpc

from .faults import back, down
from .fleet import Fleet
from .jobs import DATABASE, Jobs, connect
from .kube import Failed, Helm, Skipped, command, converges, eventually, ready
from .load import Endpoint, Keys
from .run import Run, step
from .sidekiq import Sidekiq
from .steps import delete_pods
from .watch import Direct, Pod

REPOSITORY = Path(__file__).parents[4]
# The commit of the previous release. tests/deploy/k8s/ci reads this line.
EARLIER = "a35446a3"
KEYSPACE = str(DATABASE)
# Six pods fit on four machines only if each shard has its own anti-affinity.
SETTINGS = ["resources.limits.memory=512Mi", "antiAffinity=hard"]
# Values that make a move last long enough to be interrupted.
BALLAST = {f"ballast:{number}": f"{number:08}" * 8192 for number in range(256)}


class Installation:
    """Both shards of a release."""

    def __init__(self, run: Run, first: Fleet):
        self.run, self.kube, self.release = run, first.kube, first.release
        self.fleets = [first, first.add_shard()]
        self.password = first.endpoints.keys.token

    def pods(self) -> list[Pod]:
        return [pod for fleet in self.fleets for pod in fleet.pods()]

    def larder(self, *words: str) -> str:
        """Runs `larder` in a pod of shard 0, and returns its output."""
        return self.kube.larder(f"{self.release}-0", *words).stdout

    def upgrade(self, *settings: str) -> None:
        """Changes these values, and keeps the others."""
        self.run.helm.upgrade(self.release, ["--reuse-values", *self.run.image_values(*settings)])

    def replaced(self, fleet: Fleet, before: dict) -> None:
        """Waits until an upgrade has replaced all pods of a shard."""
        workload = f"statefulset/{fleet.name}"
        self.kube("rollout", "status", workload, "--timeout", "300s", timeout=320)
        fleet.whole(3, before)

    def jobs(self, name: str, faults: bool) -> Jobs:
        """Starts a queue, and waits until it works."""
        jobs = Jobs(name, self.pods, self.password, faults)
        self.run.afterwards(jobs.stop)
        jobs.go_on()
        return jobs

    def move(self, shard: int) -> None:
        self.larder("keyspace", "move", KEYSPACE, "--shard", str(shard))
        listed = json.loads(self.larder("shards", "--output", "json"))["shards"]
        owners = [
            each["number"]
            for each in listed
            if any(keyspace["name"] == KEYSPACE for keyspace in each["keyspaces"])
        ]
        if owners != [shard]:
            raise Failed(f"after its move to shard {shard}, the keyspace is on shards {owners}")

    def used(self) -> str | None:
        """The shards with data, as shard 0 has noted them."""
        return self.kube.get("configmap", f"{self.release}-shards").get("data", {}).get("used")

    def behind_the_service(self) -> set[str]:
        """The pods to which the client Service sends gRPC clients."""
        selector = f"kubernetes.io/service-name={self.release}"
        return {
            endpoint["targetRef"]["name"]
            for each in self.kube.items("endpointslices", "--selector", selector)
            if any(port["name"] == "client" for port in each.get("ports") or [])
            for endpoint in each.get("endpoints") or []
            if endpoint["conditions"]["ready"]
        }

    def has_ballast(self) -> None:
        """Reads the ballast through a pod of each shard."""
        for fleet in self.fleets:
            with connect(fleet.pods()[0], self.password) as client:
                wrong = [key for key, value in BALLAST.items() if client.get(key) != value]
            if wrong:
                raise Failed(f"{len(wrong)} keys are wrong through {fleet.name}: {wrong[:5]}")

    def tested(self) -> None:
        said = self.run.helm.test(self.release)
        if "Succeeded" not in said:
            raise Failed(f"helm test: {said}")


class Mover:
    """Moves the keyspace back and forth without a pause, so that a fault always meets a move."""

    def __init__(self, pod: Pod, keys: Keys):
        self.endpoint = Endpoint(Direct().address(pod), keys)
        self.shards = shard_pb2_grpc.ShardsStub(self.endpoint.channel)
        # The last shard on which the keyspace was seen at rest, and how often that has changed.
        self.owner: int | None = None
        self.moves = 0
        self.last = "nothing"
        # Set when shard 0 has a part of the copy from shard 1.
        self.copying = threading.Event()
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.repeat, daemon=True)
        self.thread.start()

    def repeat(self) -> None:
        while not self.stopped.wait(0.02):
            try:
                self.step()
            except grpc.RpcError as error:
                self.last = f"{error.code()}: {error.details()}"

    def step(self) -> None:
        listed = self.shards.ListShards(shard_pb2.ListShardsRequest(), timeout=5).shards
        places = [
            (shard.number, keyspace)
            for shard in listed
            for keyspace in shard.keyspaces
            if keyspace.name == KEYSPACE
        ]
        self.last = f"{places}; problems: {[shard.problem for shard in listed]}"
        if len(places) != 1:
            return
        ((number, keyspace),) = places
        if not keyspace.HasField("moving"):
            self.moves += self.owner not in (None, number)
            self.owner = number
            request = shard_pb2.MoveKeyspaceRequest(name=KEYSPACE, shard=1 - number)
            self.shards.MoveKeyspace(request, timeout=5)
        elif number == 1 and keyspace.moving.copied_bytes:
            self.copying.set()

    def go_on(self, count: int) -> None:
        """Waits until this many more moves have ended."""
        enough = self.moves + count

        def moved() -> bool:
            if self.moves < enough:
                raise Failed(self.last)
            return True

        eventually(f"{count} more moves", moved, 180)

    def stop(self) -> None:
        self.stopped.set()
        self.thread.join()
        self.endpoint.channel.close()


def install_earlier(run: Run, commit: str) -> Fleet:
    """Installs an earlier release with its own chart, and starts the load."""
    folder = Path(run.undo.enter_context(tempfile.TemporaryDirectory()))
    archive = folder / "chart.tar"
    command("git", "-C", REPOSITORY, "archive", "--output", archive, commit, "charts/larder")
    command("tar", "--extract", "--file", archive, "--directory", folder)
    repository, _, tag = run.options.earlier_images[commit].rpartition(":")
    fleet = run.prepare(run.values(*SETTINGS, f"image.repository={repository}", f"image.tag={tag}"))
    earlier = Helm(run.options.helm, folder / "charts/larder", run.namespace)
    earlier.install(fleet.release, fleet.values)
    fleet.whole(3)
    if not isinstance(fleet.endpoints.way, Direct):
        raise Skipped("needs to reach the pods by their addresses")
    fleet.start_load()
    return fleet


def grow(both: Installation) -> None:
    """One `helm upgrade` brings the new release and the second shard."""
    first, second = both.fleets
    both.larder("keyspace", "create", KEYSPACE, "--max-memory", "64MiB", "--policy", "noeviction")
    with connect(first.pods()[0], both.password) as client:
        for key, value in BALLAST.items():
            client.set(key, value)
    before = first.identities()
    both.upgrade("shards=2")
    # Kubernetes replaces this pod last.
    if f"{first.name}-0" not in both.behind_the_service():
        raise Failed("the client Service has dropped the pods of the earlier release")
    both.replaced(first, before)
    second.fault()
    second.whole(3)
    both.larder("upgrade", "finish")
    # These writes go to shard 0, through the pods of shard 1.
    second.start_load()
    everyone = {pod.name for pod in both.pods()}
    converges("the Service to have all pods", lambda: both.behind_the_service() == everyone)
    both.tested()


def move_a_queue(both: Installation) -> None:
    """The database moves while Sidekiq and clients of all pods use it, and no command fails."""
    jobs = both.jobs("move", faults=False)
    with contextlib.ExitStack() as stack:
        sidekiq = Sidekiq(stack, [fleet.pods()[0] for fleet in both.fleets], both.password)
        sidekiq.go_on()
        both.move(1)
        sidekiq.go_on()
        sidekiq.verify()
    jobs.go_on()
    jobs.verify()
    both.has_ballast()


def keep_a_shard_with_data(both: Installation) -> None:
    converges("shard 0 to note that both shards have data", lambda: both.used() == "0,1")
    helm = both.run.helm
    lowered = ["--reuse-values", "--set", "shards=1", "--dry-run=server"]
    planned = helm.run("upgrade", both.release, helm.chart, *lowered).stdout
    for wanted in (f'name: "{both.fleets[1].name}"', "active_shards = 1", "helm upgrade again"):
        if wanted not in planned:
            raise Failed(f"with shards=1, helm would not drain and keep shard 1: no `{wanted}`")


def cut_the_power(both: Installation) -> None:
    """The machine of the leader that sends a copy loses power. Moves go on without it."""
    run, (first, second) = both.run, both.fleets
    jobs = both.jobs("power-cut", faults=True)
    machine = second.pod(second.leader()).node
    before = [
        {name: who for name, who in fleet.identities().items() if fleet.pod(name).node == machine}
        for fleet in both.fleets
    ]
    survivor = next(pod for pod in first.pods() if pod.node != machine)
    admin = Keys.of(both.kube, first.endpoints.secret, "admin-token")
    with contextlib.ExitStack() as stack:
        mover = Mover(survivor, admin)
        stack.callback(mover.stop)
        if not mover.copying.wait(120):
            raise Failed(f"no copy from shard 1 was seen within 120 s; last seen: {mover.last}")
        down(run, "powercut", machine)
        mover.go_on(2)
        jobs.go_on()
    for fleet in both.fleets:
        fleet.fault()
    back(run, machine)
    for fleet, changed in zip(both.fleets, before):
        fleet.whole(3, changed)
    # A move is refused or repeated while the mover's last one is still under way.
    eventually("the keyspace to be on shard 1", lambda: both.move(1) or True, 120, every=1)
    jobs.go_on()
    jobs.verify()
    both.has_ballast()


def replace_every_pod(both: Installation) -> None:
    jobs = both.jobs("upgrade", faults=True)
    converges("shard 0 to note that both shards have data", lambda: both.used() == "0,1")
    before = [fleet.identities() for fleet in both.fleets]
    for fleet in both.fleets:
        fleet.fault()
    both.upgrade("podAnnotations.upgraded=yes")
    if both.used() != "0,1":
        raise Failed(f"after helm upgrade, the shards with data are {both.used()!r}")
    for fleet, changed in zip(both.fleets, before):
        both.replaced(fleet, changed)
    jobs.go_on()
    jobs.verify()
    both.has_ballast()


def lose_all_volumes(both: Installation) -> None:
    """Shard 1 founds a new cluster, because all its nodes are seeds. Its keyspace is empty."""
    second = both.fleets[1]
    before = delete_pods(second, second.names(), volumes=True)
    second.whole(3, before)
    for pod in both.pods():

        def keys(pod: Pod = pod) -> list[int]:
            with connect(pod, both.password) as client:
                return [client.dbsize()]

        if eventually(f"{pod.name} to serve the database", keys) != [0]:
            raise Failed(f"the database has keys through {pod.name}, although its volumes are lost")
    both.jobs("empty", faults=True).verify()
    both.tested()


def shrink(both: Installation) -> None:
    """An empty shard can be removed, and its volumes stay."""
    first, second = both.fleets
    both.move(0)
    converges("shard 0 to note that shard 1 is empty", lambda: both.used() == "0")
    second.load.pause()
    second.load.verify()
    before = first.identities()
    first.fault()
    both.upgrade("shards=1")
    both.replaced(first, before)
    of_second = ["--selector", second.selector]
    eventually("the pods of shard 1 to go", lambda: not both.kube.items("pods", *of_second), 120)
    if len(both.kube.items("persistentvolumeclaims", *of_second)) != 3:
        raise Failed("the volumes of shard 1 did not stay")
    both.kube("delete", "persistentvolumeclaims", *of_second)
    both.tested()


@step(
    "shards",
    "the last release grows to two shards; Sidekiq's database moves, also during a power cut; "
    "fewer shards are refused; all pods are replaced; one shard loses all volumes, and is removed",
    alone=True,
    nodes=True,
    slow=True,
    values=lambda run: [run.values(*SETTINGS, "shards=2")],
)
def shards(run: Run) -> None:
    if EARLIER not in run.options.earlier_images:
        raise Skipped(f"needs --earlier-image {EARLIER}=NAME:TAG")
    if len([node for node in run.kube.items("nodes") if ready(node)]) < 3:
        raise Skipped("needs three machines")
    both = Installation(run, install_earlier(run, EARLIER))
    for part in (
        grow,
        move_a_queue,
        keep_a_shard_with_data,
        cut_the_power,
        replace_every_pod,
        lose_all_volumes,
        shrink,
    ):
        print(f"  {part.__name__.replace('_', ' ')}", flush=True)
        part(both)
        both.fleets[0].load.verify()
