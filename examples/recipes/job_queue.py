"""A job stays in Larder until a worker has finished it, or it has failed three times."""

import json
import queue
import uuid
from collections.abc import Callable
from contextlib import suppress

import larder
from larder import Compare, Delete, ListKey, SetKey

# The hash tag {mail} keeps all keys in one hash slot of a spread keyspace.
READY, DEAD, WORKERS = ListKey("{mail}:ready"), ListKey("{mail}:dead"), SetKey("{mail}:workers")
MAX_ATTEMPTS = 3
# Together they stay below the keyspace's max memory, because workers need room too.
MAX_JOBS, MAX_JOB_BYTES = 10_000, 4096
TTL = 10  # seconds after which a silent worker counts as dead


def enqueue(jobs: larder.Client, payload: str) -> None:
    job = json.dumps({"payload": payload, "failures": 0})
    if len(job) > MAX_JOB_BYTES:
        raise ValueError("the job is too large; store its data elsewhere, and enqueue an id")
    if jobs.execute(READY.count()) + jobs.execute(DEAD.count()) >= MAX_JOBS:
        raise queue.Full("add workers, or remove dead letters")
    jobs.execute(READY.push(job))


def work(jobs: larder.Client, handle: Callable[[str], None], stop: Callable[[], bool]) -> None:
    """A worker has a list for its job, and holds the lock of that name while it lives."""
    own = ListKey(f"{{mail}}:worker:{uuid.uuid4()}")
    with jobs.lock(own.key, ttl=TTL) as alive:
        while not register(jobs, own):
            drain(jobs, handle, stop)
            if stop():
                return
        recover(jobs)
        while alive.held and not stop():
            if job := take(jobs, own, alive) or wait_and_take(jobs, own, alive):
                try:
                    handle(json.loads(job)["payload"])
                except Exception:
                    jobs.txn([alive.is_mine()], then=[Delete(own.key), retry(job)])
                else:
                    jobs.txn([alive.is_mine()], then=[Delete(own.key)])
            if jobs.increment("{mail}:recovery", ttl=TTL) == 1:  # one worker in each TTL
                recover(jobs)


def take(jobs: larder.Client, own: ListKey, alive: larder.Lock) -> bytes | None:
    taken = jobs.txn([alive.is_mine()], then=[READY.take_into(own)])
    return taken.results[0] if taken else None


def wait_and_take(jobs: larder.Client, own: ListKey, alive: larder.Lock) -> bytes | None:
    """Idle workers queue at a lock, so a new job wakes only the first of them."""
    with suppress(larder.LockHeld), jobs.lock("{mail}:idle", ttl=TTL, wait=TTL):
        with suppress(larder.Unavailable), larder.deadline(TTL):
            with jobs.watch(READY.key, present=True) as changes:
                next(changes)
        return take(jobs, own, alive)
    return None


def retry(job: bytes) -> larder.Operation:
    """A failed job goes to the end of the queue, so it blocks no other job."""
    failed = json.loads(job)
    failed["failures"] += 1
    return (READY if failed["failures"] < MAX_ATTEMPTS else DEAD).push(json.dumps(failed))


def recover(jobs: larder.Client) -> None:
    """Returns the job of each worker whose lock is free."""
    for name in jobs.execute(WORKERS.members()):
        with suppress(larder.LockHeld), jobs.lock(name, ttl=TTL, wait=0) as lock:
            retries = map(retry, jobs.execute(ListKey(name).range()))
            jobs.txn([lock.is_mine()], then=[*retries, Delete(name), WORKERS.remove(name)])


def register(jobs: larder.Client, own: ListKey) -> bool:
    """False while the disks are full."""
    try:
        jobs.execute(WORKERS.add(own.key))
    except larder.Unavailable as error:
        if error.reason != "RESOURCE_EXHAUSTED":
            raise
        return False
    return True


def drain(jobs: larder.Client, handle: Callable[[str], None], stop: Callable[[], bool]) -> None:
    """A full disk allows only removals, so each job stays in the queue until it is finished."""
    with suppress(larder.LockHeld), jobs.lock("{mail}:drain", ttl=TTL, wait=0) as lock:
        while not stop() and (ready := list(jobs.scan(READY.key, keys_only=True))):
            for job in jobs.execute(READY.range(0, 0)):
                handle(json.loads(job)["payload"])
            unchanged = Compare.version(READY.key, "==", ready[0].version)
            if not jobs.txn([lock.is_mine(), unchanged], then=[READY.take()]):
                return  # Others can write again.


def crash(payload: str) -> None:
    print("worker 1 crashes in:", payload)
    raise SystemExit


def send(payload: str) -> None:
    if "@" not in payload:
        print("worker 2 fails in:", payload)
        raise ValueError(payload)
    print("worker 2 finishes:", payload)


if __name__ == "__main__":
    with larder.connect(keyspace="jobs") as jobs:
        for address in "ann@example.org", "nobody", "bob@example.org":
            enqueue(jobs, address)
        with suppress(SystemExit):
            work(jobs, crash, stop=lambda: False)
        work(jobs, send, stop=lambda: jobs.execute(READY.count()) == 0)
        print("dead letters:", jobs.execute(DEAD.range()))
