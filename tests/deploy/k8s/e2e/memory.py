"""A full installation with the chart's memory limit, under heavy load and large transactions."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import redis
from larder.v1 import cache_pb2

from .bench import NAME, SUMMARY, example_pod
from .fleet import Fleet
from .jobs import connect
from .kube import Failed, Skipped, Violated, eventually
from .run import Run, step
from .watch import Direct, Pod

LOAD = (
    "bench --mode pipeline --clients 256 --connections 256 --depth 4 --value-size 1000000"
    " --keys 10 --evict"
)
# More than the usable memory of 315 MiB.
BATCHES, KEYS_OF_BATCH, VALUE_BYTES = 360, 250, 4000
FILL_BYTES = BATCHES * KEYS_OF_BATCH * VALUE_BYTES
TTL = 3600


def evict_any_key(fleet: Fleet) -> None:
    fleet.kube.larder(fleet.pod(0).name, "keyspace", "set", "default", "--policy", "allkeys")


def fill(fleet: Fleet) -> None:
    """Writes keys until the cluster evicts."""
    evict_any_key(fleet)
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


def check_no_restart(fleet: Fleet) -> None:
    for node in fleet.kube.items("pods", "--selector", fleet.selector):
        for container in node["status"]["containerStatuses"]:
            if container["restartCount"] or "running" not in container["state"]:
                raise Violated(f"{node['metadata']['name']} has ended: {container}")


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
    check_no_restart(fleet)
    if not SUMMARY.search(report):
        raise Failed("`larder bench` has no report")
    fleet.whole(3)


def transact(fleet: Fleet, what: str, clients: list[list[tuple]], rounds: int = 1) -> list:
    """Each client sends its commands in MULTI, all through one pod, and then through the next.

    Returns the last replies of the first client.
    """
    start = Barrier(len(clients))

    def send(pod: Pod, commands: list[tuple]) -> list:
        start.wait()
        with connect(pod, fleet.endpoints.keys.token, database=0, timeout=60) as client:
            for _ in range(rounds):
                transaction = client.pipeline()
                for command in commands:
                    transaction.execute_command(*command)
                replies = transaction.execute()
        return replies

    for pod in fleet.pods():
        print(f"  {what}, through {pod.name}", flush=True)
        with ThreadPoolExecutor(len(clients)) as pool:
            results = [pool.submit(send, pod, commands) for commands in clients]
        check_no_restart(fleet)
        if errors := [error for result in results if (error := result.exception())]:
            raise Violated(f"{what}: {len(errors)} clients fail: {str(errors[0])[-300:]}")
    return results[0].result()


def fill_with(client: redis.Redis, length: int) -> list[str]:
    """Replaces all keys by writing more than fits. Returns the keys that remain."""
    client.flushdb()
    keys = [f"{length}/{number}" for number in range(FILL_BYTES // length)]
    count = max(1, 2_000_000 // length)
    for at in range(0, len(keys), count):
        values = dict.fromkeys(keys[at : at + count], b"1" * length)
        eventually("a batch of keys", lambda values=values: client.mset(values))
    if client.dbsize() == len(keys):
        raise Failed("the cluster has evicted nothing, so it is not full")
    return client.keys()


def send_transactions(fleet: Fleet, client: redis.Redis) -> None:
    pages = [[("SET", n, b"1" * 500_000), ("EXPIRE", n, TTL)] for n in range(50)]
    transact(fleet, "50 clients with SET of 500 kB and EXPIRE, on empty nodes", pages, rounds=3)
    extensions = [(1000, 225_000, True), (60, 4_000_000, True), (7500, 32_000, False)]
    for count, length, has_write in extensions:
        commands = [("EXPIRE", key, TTL) for key in fill_with(client, length)[:count]]
        commands += [("SET", "other", b"1" * min(length, 500_000))] * has_write
        found = sum(transact(fleet, f"{count} EXPIRE of {length} bytes", [commands]))
        # The transactions themselves evict a few keys.
        if found < 0.9 * count:
            raise Failed(f"EXPIRE found only {found} of {count} keys")
    client.hset("hash", "large", b"1" * 8_000_000)
    commands = [("HINCRBY", "hash", "count", 1), ("HGET", "hash", "large")]
    count, value = transact(fleet, "64 clients with HINCRBY and HGET of 8 MB", [commands] * 64)
    if len(value or "") != 8_000_000:
        raise Violated(f"HGET returns {len(value or '')} bytes after {count} transactions")
    rows = [[("SET", f"{n}/{row}", b"1" * 1000) for row in range(1000)] for n in range(16)]
    transact(fleet, "16 clients with 1,000 SET of 1 kB", rows, rounds=5)
    transact(fleet, "50 clients with SET of 500 kB and EXPIRE", pages, rounds=3)


@step(
    "full-transactions",
    "full nodes with the default values take large transactions without a restart or an error",
    alone=True,
    slow=True,
    values=lambda run: [run.image_values()],
)
def full_transactions(run: Run) -> None:
    fleet = run.prepare(run.image_values())
    fleet.install()
    fleet.whole(3)
    if not isinstance(fleet.endpoints.way, Direct):
        run.clear()
        raise Skipped("needs to reach the pods by their addresses")
    evict_any_key(fleet)
    leader = fleet.pod(fleet.leader())
    with connect(leader, fleet.endpoints.keys.token, database=0, timeout=60) as client:
        send_transactions(fleet, client)
    fleet.whole(3)
    check_no_restart(fleet)
