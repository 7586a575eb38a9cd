"""The life of a spread keyspace, from the previous release."""

import hashlib
import time

import redis
from larder.v1 import shard_pb2, shard_pb2_grpc

from .bench import Bench
from .faults import back, down
from .fleet import Fleet
from .jobs import connect
from .kube import Failed, Skipped, Violated, converges, eventually, ready
from .run import Run, step
from .shards import SETTINGS, Installation, install_earlier
from .watch import Pod

# The commit of the previous release. tests/deploy/k8s/ci reads this line.
EARLIER = "a35446a3"
KEYSPACE = "default"
PARTITIONS = 256
# Values of 8 KiB. Each partition gets some.
STRINGS = [f"data:string:{number}" for number in range(2048)]
# For each type: how its key is written and read, and the reply. All these keys have a TTL.
COLLECTIONS = {
    "hash": ("HSET {} a 1 b 2", "HMGET {} a b", ["1", "2"]),
    "list": ("RPUSH {} b a b", "LRANGE {} 0 -1", ["b", "a", "b"]),
    "set": ("SADD {} a b", "SMISMEMBER {} a b c", [1, 1, 0]),
    "zset": ("ZADD {} 2 a 1 b", "ZRANGE {} 0 -1", ["b", "a"]),
}
TYPED = {f"data:{kind}:{number}": kind for kind in COLLECTIONS for number in range(64)}
TTL = 24 * 3600
# Seconds for a change that restarts pods or moves partitions, also on a busy machine.
PATIENCE = 420


class Data:
    """Keys of Redis database 0, and what they must hold."""

    def __init__(self, pod: Pod, password: str):
        self.password = password
        self.strings: dict[str, str | None] = {}
        self.changes = 0
        with connect(pod, password, database=0) as client:
            self.write(client, STRINGS)
            for key, kind in TYPED.items():
                client.execute_command(*COLLECTIONS[kind][0].format(key).split())
                client.expire(key, TTL)

    def write(self, client: redis.Redis, keys: list[str]) -> None:
        for start in range(0, len(keys), 64):
            values = {
                key: hashlib.shake_128(f"{key} {self.changes}".encode()).hexdigest(4096)
                for key in keys[start : start + 64]
            }
            client.mset(values)
            self.strings.update(values)

    def change(self, pod: Pod) -> None:
        """Overwrites some keys and deletes others, so that an old copy of a partition is wrong."""
        self.changes += 1
        deleted = STRINGS[self.changes + 8 :: 64]
        with connect(pod, self.password, database=0) as client:
            self.write(client, STRINGS[self.changes :: 16])
            client.delete(*deleted)
        self.strings.update(dict.fromkeys(deleted))

    def verify(self, pod: Pod) -> float:
        """Reads all keys through one pod. Returns the seconds of the one MGET of all strings."""
        with connect(pod, self.password, database=0) as client:
            began = time.monotonic()
            values = client.mget(STRINGS)
            took = time.monotonic() - began
            reads = client.pipeline(transaction=False)
            for key, kind in TYPED.items():
                reads.execute_command(*COLLECTIONS[kind][1].format(key).split()).ttl(key)
            replies = reads.execute()
            scanned = sorted(client.scan_iter("data:*", count=500))
        wrong = [
            key for key, value in zip(STRINGS, values, strict=True) if value != self.strings[key]
        ]
        wrong += [
            key
            for key, reply, ttl in zip(TYPED, replies[::2], replies[1::2], strict=True)
            if reply != COLLECTIONS[TYPED[key]][2] or not TTL - 3600 < ttl <= TTL
        ]
        if wrong:
            raise Violated(f"{len(wrong)} keys are wrong through {pod.name}: {wrong[:5]}")
        wanted = sorted([*TYPED, *(key for key, value in self.strings.items() if value)])
        if scanned != wanted:
            raise Violated(
                f"SCAN through {pod.name} has {len(scanned)} keys instead of {len(wanted)}; "
                f"missing or unknown: {sorted(set(scanned) ^ set(wanted))[:5]}"
            )
        return took


class Partitioned(Installation):
    """A release whose keyspace `default` is spread."""

    def alive(self, fleet: Fleet) -> list[Pod]:
        """Kubernetes still lists the pods of a machine without power."""
        return [pod for pod in fleet.pods() if pod.node not in self.run.away]

    def listed(self) -> shard_pb2.ListShardsResponse:
        first = self.fleets[0]
        channel = first.endpoints.of(self.alive(first)[0]).channel
        request = shard_pb2.ListShardsRequest()
        return shard_pb2_grpc.ShardsStub(channel).ListShards(request, timeout=10)

    def balanced(self, *counts: int) -> None:
        """Waits until the moves have ended, and the shards own these numbers of partitions."""

        def done() -> bool:
            listed = self.listed()
            owned = partitions(listed)
            found = tuple(map(len, owned))
            if found != counts or [each.done for each in listed.spread] != [True]:
                problems = [shard.problem or shard.waiting for shard in listed.shards]
                raise Failed(f"{found}; {listed.spread}; problems: {problems}")
            if sorted(b"".join(owned)) != list(range(PARTITIONS)):
                raise Violated(f"a partition has two owners: {[list(each) for each in owned]}")
            return True

        eventually(f"the shards to own {counts} partitions", done, PATIENCE, every=0.5)


class Spread(Partitioned):
    """A release of up to three shards, with data and `larder bench`."""

    def __init__(self, run: Run, first: Fleet):
        super().__init__(run, first)
        self.fleets.append(first.add_shard())
        self.data = Data(first.pods()[0], self.password)
        self.bench = Bench(run, first)
        # The machine that has lost power, also after its return.
        self.lost: str | None = None

    def verify(self) -> None:
        """Reads all data through a pod of each shard. Then changes some through the last one."""
        pods = [pods[-1] for fleet in self.fleets if (pods := self.alive(fleet))]
        took = [f"{self.data.verify(pod):.2f} s through {pod.name}" for pod in pods]
        print(f"    all data is right; MGET took {', '.join(took)}", flush=True)
        self.data.change(pods[-1])

    def never_crashed(self) -> None:
        for fleet in self.fleets:
            for pod in self.kube.items("pods", "--selector", fleet.selector):
                (status,) = pod["status"]["containerStatuses"]
                if status["restartCount"] and pod["spec"]["nodeName"] != self.lost:
                    raise Failed(f"{pod['metadata']['name']} restarted: {status['lastState']}")


def partitions(listed: shard_pb2.ListShardsResponse) -> list[bytes]:
    """The partitions of each shard."""
    return [
        b"".join(each.partitions for each in shard.keyspaces if each.name == KEYSPACE)
        for shard in listed.shards
    ]


def upgrade(whole: Spread) -> None:
    first = whole.fleets[0]
    before = first.identities()
    first.fault()
    whole.upgrade()
    whole.replaced(first, before)
    whole.larder("upgrade", "finish")


def spread_on_one_shard(whole: Spread) -> None:
    whole.larder("keyspace", "spread", KEYSPACE)
    whole.balanced(PARTITIONS)


def grow_and_lose_a_machine(whole: Spread) -> None:
    """The machine of the leader that sends the partitions loses power. The moves end without it."""
    run, first = whole.run, whole.fleets[0]
    before = first.identities()
    for fleet in whole.fleets:
        fleet.fault()
    whole.upgrade("shards=3")

    def moving() -> bool:
        # Each shard needs all its pods, so that it keeps its majority. The readiness that
        # Kubernetes reports comes too late for that.
        for fleet in whole.fleets:
            if fleet.endpoints.way is None:
                fleet.endpoints.choose()
            fleet.is_whole(3, before if fleet is first else {})
        return any(partitions(whole.listed())[1:])

    eventually("the first partition to move", moving, PATIENCE, every=0.1)
    whole.lost = first.pod(first.leader()).node
    victims = [
        {name: who for name, who in each.identities().items() if each.pod(name).node == whole.lost}
        for each in whole.fleets
    ]
    down(run, "powercut", whole.lost)
    cut = time.monotonic()

    def arrived() -> list[int]:
        listed = whole.listed()
        if not all(shard.answers for shard in listed.shards):
            raise Failed(f"not all shards answer: {[shard.problem for shard in listed.shards]}")
        return [len(each) for each in partitions(listed)[1:]]

    moved = sum(eventually("the shards to answer", arrived, 120, every=0.1))
    if moved >= 170:
        raise Failed("the rebalance ended before the power cut; the step needs more data")
    whole.balanced(86, 85, 85)
    print(
        f"    {sum(map(len, victims))} pods lost power with at most {moved} of 170 moves done; "
        f"the rest took {time.monotonic() - cut:.0f} s",
        flush=True,
    )
    whole.verify()
    for fleet in whole.fleets:
        fleet.fault()
    back(run, whole.lost)
    for fleet, changed in zip(whole.fleets, victims, strict=True):
        fleet.whole(3, changed, PATIENCE)


def drain(whole: Spread) -> None:
    """A lower `shards` moves the partitions back. The shards stay, and no pod restarts."""
    converges("shard 0 to note that all shards have data", lambda: whole.used() == "0,1,2")
    before = [fleet.identities() for fleet in whole.fleets]
    whole.upgrade("shards=1")
    eventually(
        "the drain to begin",
        lambda: any(shard.draining for shard in whole.listed().shards),
        PATIENCE,
        every=0.5,
    )
    began = time.monotonic()
    whole.balanced(PARTITIONS, 0, 0)
    print(f"    170 moves took {time.monotonic() - began:.0f} s", flush=True)
    converges("shard 0 to note that the others are empty", lambda: whole.used() == "0")
    if [fleet.identities() for fleet in whole.fleets] != before:
        raise Failed("the drain has restarted or removed pods")


def remove_the_empty_shards(whole: Spread) -> None:
    first, *others = whole.fleets
    before = first.identities()
    first.fault()
    whole.upgrade()
    whole.replaced(first, before)
    for fleet in others:
        its = ["--selector", fleet.selector]
        eventually(
            f"the pods of {fleet.name} to go",
            lambda its=its: not whole.kube.items("pods", *its),
            PATIENCE,
            every=1,
        )
        whole.kube("delete", "persistentvolumeclaims", *its)
    whole.balanced(PARTITIONS)


def check(whole: Spread, restarts: bool) -> None:
    """Checks everything after a phase. Unless pods restart in it, no operation may fail."""
    load = whole.fleets[0].load
    whole.verify()
    load.verify()
    whole.tested()
    whole.never_crashed()
    seconds = whole.bench.lap()
    errors = sum(each.errors for each in seconds)
    print(
        f"    bench: {len(seconds)} s, {sum(each.operations for each in seconds)} operations, "
        f"{errors} errors, worst p99 of a second {max(each.p99_ms for each in seconds):.0f} ms; "
        f"longest write gap so far {load.ledger.gap():.2f} s",
        flush=True,
    )
    if errors and not restarts:
        raise Failed(f"{errors} operations failed without a fault: {whole.bench.finish()}")


@step(
    "spread",
    "the last release is upgraded, spread, grown to three shards with a power cut during the "
    "rebalance, and drained to one shard, all under `larder bench`",
    alone=True,
    nodes=True,
    slow=True,
    values=lambda run: [run.values(*SETTINGS, f"shards={count}") for count in (1, 3)],
)
def spread(run: Run) -> None:
    if EARLIER not in run.options.earlier_images:
        raise Skipped(f"needs --earlier-image {EARLIER}=NAME:TAG")
    if len([node for node in run.kube.items("nodes") if ready(node)]) < 4:
        raise Skipped("needs four machines")
    whole = Spread(run, install_earlier(run, EARLIER))
    for part, restarts in (
        (upgrade, True),
        (spread_on_one_shard, False),
        (grow_and_lose_a_machine, True),
        (drain, False),
        (remove_the_empty_shards, True),
    ):
        print(f"  {part.__name__.replace('_', ' ')}", flush=True)
        part(whole)
        check(whole, restarts)
    print(whole.bench.finish(), flush=True)
