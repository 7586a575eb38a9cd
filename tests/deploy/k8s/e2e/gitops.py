"""Shards grow and shrink with `helm template` and `kubectl apply`, with and without pruning."""

import json
import re
import shlex
import time

import redis

from .faults import goes_on
from .jobs import connect
from .kube import Failed, Kube, Skipped, Violated, converges, eventually, ready
from .run import Run, step
from .spread import PARTITIONS, PATIENCE, STRINGS, Data, Partitioned
from .watch import Direct

# The settings of the three revisions in Git.
ONE, TWO, DRAINED = ("shards=1",), ("shards=2",), ("shards=2", "activeShards=1")
HALVES = (PARTITIONS // 2, PARTITIONS // 2)


def values(run: Run, settings: tuple[str, ...]) -> list[str]:
    return run.values("resources.limits.memory=512Mi", "keyspaces.default.spread=true", *settings)


def shorten_dns_cache(run: Run) -> None:
    """Lowers CoreDNS's TTL for this step, because a rolling update waits for it at each pod."""
    system = Kube("kube-system")
    if not system.exists("configmap", "coredns"):
        return

    def configure(corefile: str) -> None:
        patch = json.dumps({"data": {"Corefile": corefile}})
        system("patch", "configmap", "coredns", "--patch", patch)
        system("rollout", "restart", "deployment/coredns")
        system("rollout", "status", "deployment/coredns", "--timeout", "90s")

    before = system.get("configmap", "coredns")["data"]["Corefile"]
    run.afterwards(configure, before)
    configure(re.sub(r"\b(ttl|cache) \d+", r"\1 1", before))


class GitOps(Partitioned):
    """An installation that Helm knows nothing about."""

    def __init__(self, run: Run):
        self.run, self.kube = run, Kube(f"{run.namespace}-gitops")
        run.make_namespace(self.kube.namespace, "restricted")
        self.first = first = run.prepare(values(run, ONE), namespace=self.kube.namespace)
        # Rendered once, so a rollback applies exactly the earlier manifests.
        self.manifests = {
            each: first.helm.template(first.release, [*values(run, each), "--skip-tests"]).stdout
            for each in (ONE, TWO, DRAINED)
        }
        first.fault()
        self.apply(ONE, prune=False)
        first.whole(3)
        if not isinstance(first.endpoints.way, Direct):
            self.kube("delete", "--filename", "-", stdin=self.manifests[ONE])
            raise Skipped("needs to reach the pods by their addresses")
        first.start_load()
        super().__init__(run, first)
        self.second = self.fleets[1]
        self.data = Data(first.pods()[0], self.password)
        self.balanced(PARTITIONS)

    def apply(self, revision: tuple[str, ...], prune: bool) -> None:
        selector = f"app.kubernetes.io/instance={self.first.release}"
        flags = ["--prune", "--selector", selector] if prune else []
        self.kube("apply", "--filename", "-", *flags, stdin=self.manifests[revision])

    def change_shards(self, revision: tuple[str, ...], prune: bool) -> None:
        """Applies another number of shards, which restarts the pods of shard 0."""
        before = self.first.identities()
        self.first.fault()
        self.apply(revision, prune)
        self.replaced(self.first, before)

    def second_pods(self) -> list[dict]:
        return self.kube.items("pods", "--selector", self.second.selector)

    def second_is_deleted(self) -> None:
        eventually("the pods of shard 1 to go", lambda: not self.second_pods(), 120, every=1)
        if len(self.kube.items("persistentvolumeclaims", "--selector", self.second.selector)) != 3:
            raise Violated("the volumes of shard 1 did not stay")

    def verify(self, *counts: int) -> None:
        """Reads all data through each shard, and then changes some, so an old copy is wrong."""
        self.balanced(*counts)
        pods = [fleet.pods()[-1] for fleet in self.fleets[: len(counts)]]
        for pod in pods:
            self.data.verify(pod)
        self.data.change(pods[-1])
        goes_on(self.first, 100)
        self.first.load.verify()


def grow(git: GitOps, prune: bool) -> None:
    git.second.fault()
    git.change_shards(TWO, prune)
    git.second.whole(3)
    git.verify(*HALVES)
    converges("shard 0 to note that both shards have data", lambda: git.used() == "0,1")


def drain_and_shrink(git: GitOps, prune: bool) -> None:
    """The steps of the chart's README."""
    git.apply(DRAINED, prune)
    eventually("shard 1 to be drained", lambda: git.used() == "0", PATIENCE, every=1)
    git.change_shards(ONE, prune)
    if not prune:
        converges(
            "the pods of shard 1 to stay, but unready",
            lambda: [ready(pod) for pod in git.second_pods()] == [False] * 3,
            every=1,
        )
    readme = (git.run.chart / "README.md").read_text().replace("\\\n", " ")
    (delete,) = re.findall(r"kubectl -n larder (delete .*larder/shard=)2", readme)
    git.kube(*shlex.split(f"{delete}1"))
    git.second_is_deleted()
    git.verify(PARTITIONS)


def roll_back_without_a_drain(git: GitOps, prune: bool) -> None:
    """A key of the removed shard may be unavailable, but never missing or outdated."""
    git.change_shards(ONE, prune)
    if prune:
        git.second_is_deleted()
    elif len(git.second_pods()) != 3:
        raise Violated("shard 1 did not stay")
    sample, errors = STRINGS[::128], []
    with connect(git.first.pods()[0], git.password, database=0) as client:
        for key in sample:
            try:
                value = client.get(key)
            except redis.RedisError as error:
                errors.append(error)
            else:
                if value != git.data.strings[key]:
                    raise Violated(f"without shard 1, {key} is {value and value[:16]!r}")
    print(f"    {len(errors)} of {len(sample)} keys are unavailable: {errors[:1]}", flush=True)
    if len(errors) == len(sample):
        raise Violated("the keys of shard 0 are unavailable, too")
    if prune and not errors:
        raise Failed("shard 1 had no data when it was deleted, so this shows nothing")


@step(
    "gitops",
    "`helm template` and `kubectl apply`, without and with pruning: a shard is added, drained and "
    "removed, or rolled back without a drain and added again",
    alone=True,
    nodes=True,
    slow=True,
    values=lambda run: [values(run, each) for each in (ONE, TWO, DRAINED)],
)
def gitops(run: Run) -> None:
    shorten_dns_cache(run)
    git = GitOps(run)
    for prune in (False, True):
        for part in (grow, roll_back_without_a_drain, grow, drain_and_shrink):
            print(f"  {part.__name__.replace('_', ' ')}{', with --prune' * prune}", flush=True)
            began = time.monotonic()
            part(git, prune)
            gap = git.first.load.ledger.gap()
            print(f"    {time.monotonic() - began:.0f} s; longest write gap so far {gap:.2f} s")
    run.measure()
    git.kube("delete", "--filename", "-", stdin=git.manifests[ONE])
    run.clear()
