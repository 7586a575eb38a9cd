"""A job stays in the queue until a worker has finished it."""

from collections.abc import Callable

import larder


def enqueue(jobs: larder.Client, payload: str) -> None:
    jobs.set(f"job:{jobs.increment('last-id'):020}", payload)


def work(jobs: larder.Client, handle: Callable[[str], None]) -> None:
    """Handles the oldest jobs that no other worker has. A worker calls this in a loop."""
    for job in jobs.scan("job:", limit=100, keys_only=True):
        try:
            with jobs.lock(job.key, wait=0) as lock:
                # Another worker may have finished the job since the scan.
                if (payload := jobs.get(job.key)) is not None:
                    handle(payload.decode())
                    jobs.txn([lock.is_mine()], then=[larder.Delete(job.key)])
        except (larder.LockHeld, larder.LockLost):
            continue


def crash(payload: str) -> None:
    raise MemoryError(payload)


with larder.connect(keyspace="jobs") as jobs:
    enqueue(jobs, "resize picture 7")
    enqueue(jobs, "send mail to ann")
    try:
        work(jobs, crash)
    except MemoryError as error:
        print("worker 1 crashed in:", error)
    work(jobs, lambda payload: print("worker 2 finished:", payload))
    print("jobs left:", len(list(jobs.scan("job:"))))
