"""Runs the job queue of examples/recipes with 16 workers, after another worker was killed."""

import json
import queue
import subprocess
import sys
import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path

import grpc

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT / "examples/recipes"))

import job_queue  # noqa: E402
from harness.timeouts import eventually, run_test  # noqa: E402

import larder  # noqa: E402

WORKERS, JOBS = 16, 60
LIMIT = 90.0  # seconds
job_queue.TTL = 3


class CallCounter(grpc.UnaryUnaryClientInterceptor):
    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()

    def intercept_unary_unary(self, continuation, details, request):
        self.calls[details.method.rpartition("/")[2]] += 1
        return continuation(details, request)


def hang(payload: str) -> None:
    print(payload, flush=True)
    threading.Event().wait()


def supervise(jobs: larder.Client, handle, stop) -> None:
    """On a busy host, a worker may lose its lock."""
    while not stop():
        with suppress(larder.LarderError):
            job_queue.work(jobs, handle, stop)


def is_refused(jobs: larder.Client, payload: str, error: type[Exception]) -> bool:
    with suppress(error):
        job_queue.enqueue(jobs, payload)
        return False
    return True


def check_drain(jobs: larder.Client) -> None:
    """A job is removed only if it is still the first one, which another worker may have taken."""

    def handle(payload: str) -> None:
        handled.append(payload)
        if payload == "b":
            jobs.execute(job_queue.READY.take())

    handled: list[str] = []
    for payload in "abc":
        job_queue.enqueue(jobs, payload)
    while jobs.execute(job_queue.READY.count()):
        with suppress(larder.LockLost):
            job_queue.drain(jobs, handle, lambda: False)
    assert list(dict.fromkeys(handled)) == ["a", "b", "c"], handled


def main() -> None:
    counter, finished = CallCounter(), set()
    jobs = larder.connect(keyspace="jobs", timeout=60, interceptors=[counter])

    def handle(payload: str) -> None:
        if payload == "poison":
            raise ValueError(payload)
        finished.add(payload)

    def dead_letters() -> list[str]:
        return [json.loads(job)["payload"] for job in jobs.execute(job_queue.DEAD.range())]

    check_drain(jobs)
    counter.calls.clear()
    assert is_refused(jobs, "x" * (2 << 20), ValueError)
    job_queue.enqueue(jobs, "orphan")
    job_queue.MAX_JOBS, limit = 1, job_queue.MAX_JOBS
    assert is_refused(jobs, "beyond the limit", queue.Full)
    job_queue.MAX_JOBS = limit
    with subprocess.Popen([sys.executable, __file__, "hang"], stdout=subprocess.PIPE) as victim:
        try:
            assert victim.stdout.readline() == b"orphan\n"
        finally:
            victim.kill()
    for _ in range(WORKERS):
        threading.Thread(target=supervise, args=(jobs, handle, lambda: False), daemon=True).start()
    for payload in "poison", *map(str, range(JOBS)):
        job_queue.enqueue(jobs, payload)
    eventually("all jobs, and that of the killed worker", lambda: len(finished) > JOBS, LIMIT)
    assert eventually("the dead letter", dead_letters, LIMIT) == ["poison"]
    calls = counter.calls.total() - counter.calls["Check"] - counter.calls["Look"]
    print(f"job queue: {calls / JOBS:.1f} calls for a job with {WORKERS} workers", flush=True)


if sys.argv[1:] == ["hang"]:
    supervise(larder.connect(keyspace="jobs", timeout=60), hang, lambda: False)
run_test(main)
