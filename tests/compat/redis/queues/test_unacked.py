"""Workers of Celery under load, by the commands that they send.

Celery keeps each job that a worker has taken in one hash, `unacked`, until the job is done. Here
workers take and finish 500 jobs per second while 10,000 others wait in the hash. Meanwhile other
workers stop, and put their jobs back: they watch the hash, read a job, and move it to the queue.
Each of them must succeed, and no job may be lost.
"""

import threading
import time

import pytest
from harness.nodes import Nodes
from harness.resp import Connection
from harness.service import leader

pytestmark = [pytest.mark.lane("redis", "queues"), pytest.mark.exhaustive]

WAITING = 10_000
JOB = "x" * 1000
RATE = 500  # jobs per second
SECONDS = 20
WORKERS = 16
STOPPED = 500  # jobs of the workers that stop


def transaction(node: Connection, *commands: list) -> bytes:
    node.send(["MULTI"], *commands, ["EXEC"])
    for _ in range(len(commands) + 1):
        node.reply()
    return node.reply()


class Load:
    """Workers that take and finish jobs at a steady rate."""

    def __init__(self, nodes: Nodes):
        self.nodes, self.done, self.end = nodes, 0, threading.Event()
        self.lock, self.slowest = threading.Lock(), 0.0
        self.threads = [threading.Thread(target=self.work, args=[n]) for n in range(WORKERS)]

    def work(self, number: int) -> None:
        node = Connection(self.nodes.address, self.nodes.port(number % 3, 3))
        begun, count = time.monotonic(), 0
        while not self.end.is_set():
            time.sleep(max(0, begun + count * WORKERS / RATE - time.monotonic()))
            job, at = f"job-{number}-{count}", time.monotonic()
            index, message = ["ZADD", "unacked_index", count, job], ["HSET", "unacked", job, JOB]
            taken = transaction(node, index, message)
            assert taken == b"*2\r\n:1\r\n:1\r\n", taken
            gone = transaction(node, ["ZREM", "unacked_index", job], ["HDEL", "unacked", job])
            assert gone == b"*2\r\n:1\r\n:1\r\n", gone
            count += 1
            with self.lock:
                self.done += 1
                self.slowest = max(self.slowest, time.monotonic() - at)


def put_back(node: Connection, job: str) -> int:
    """As `restore_by_tag` of kombu. Returns how often EXEC failed."""
    for failures in range(100):
        assert node.ask("WATCH", "unacked") == b"+OK\r\n"
        message = node.ask("HGET", "unacked", job)
        assert len(message) > len(JOB), message
        moved = transaction(
            node, ["ZREM", "unacked_index", job], ["HDEL", "unacked", job], ["RPUSH", "celery", JOB]
        )
        if moved != b"*-1\r\n":
            return failures
    raise AssertionError("a worker cannot put its job back")


def test_unacked(nodes: Nodes) -> None:
    nodes.start_all()
    node = Connection(nodes.address, nodes.port((leader(nodes) + 1) % 3, 3))
    for first in range(0, WAITING, 1000):
        jobs = [word for job in range(first, first + 1000) for word in (f"wait-{job}", JOB)]
        assert node.ask("HSET", "unacked", *jobs) == b":1000\r\n"
    load, begun = Load(nodes), time.monotonic()
    for thread in load.threads:
        thread.start()
    try:
        failures, took = 0, []
        for job in range(STOPPED):
            time.sleep(max(0, begun + job * SECONDS / STOPPED - time.monotonic()))
            at = time.monotonic()
            failures += put_back(node, f"wait-{job}")
            took.append(time.monotonic() - at)
    finally:
        load.end.set()
        for thread in load.threads:
            thread.join()
    rate = load.done / (time.monotonic() - begun)
    assert node.ask("HLEN", "unacked") == b":%d\r\n" % (WAITING - STOPPED)
    assert node.ask("LLEN", "celery") == b":%d\r\n" % STOPPED
    median, most = 1000 * sorted(took)[STOPPED // 2], 1000 * max(took)
    print(
        f"unacked: {rate:.0f} jobs per second with {WAITING} unacknowledged ones (the slowest "
        f"in {load.slowest:.2f} s), while workers put {STOPPED} back in {median:.1f} ms each "
        f"(the slowest in {most:.0f} ms), with {failures} attempts more"
    )
