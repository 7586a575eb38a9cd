"""A queue of jobs in Redis database 1, with producers, workers, and a record of every job.

No command is retried, so each job is pushed at most once. A job whose push was acknowledged must
then be taken exactly once, or still be in the queue. A job whose push failed may be missing.
"""

import itertools
import threading
from collections import Counter
from typing import Callable

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .kube import Failed, eventually
from .watch import Pod

DATABASE = 1
CLIENTS = 6  # producers, and as many workers: one of each for every pod of two shards
DEADLINE = 10.0  # seconds for one command
REST = 0.02  # seconds between two jobs of a producer, and after an error


def connect(
    pod: Pod, password: str, database: int = DATABASE, timeout: float = DEADLINE
) -> redis.Redis:
    """A client of one pod that never repeats a command."""
    return redis.Redis(
        pod.ip,
        db=database,
        password=password,
        decode_responses=True,
        socket_connect_timeout=1.0,
        socket_timeout=timeout,
        retry=Retry(NoBackoff(), 0),
    )


class Jobs:
    """Producers and workers of one queue. Each of them moves on to another pod after an error.

    Without `faults`, the workers use `BRPOP`, as Sidekiq does, and no command may fail. A fault can
    lose the reply to `BRPOP`, and with it the job. So with `faults` they use `BLMOVE`, which also
    puts the job into a second list.
    """

    def __init__(self, name: str, pods: Callable[[], list[Pod]], password: str, faults: bool):
        self.queue, self.done = f"queue:{name}", f"done:{name}"
        self.pods, self.password, self.faults = pods, password, faults
        self.numbers = itertools.count()
        self.attempted: list[str] = []
        self.acknowledged: list[str] = []
        self.received: list[str] = []
        self.errors: list[str] = []
        self.stopped = threading.Event()
        self.threads = [
            threading.Thread(target=self.repeat, args=(action, turn), daemon=True)
            for action in (self.push, self.take)
            for turn in range(CLIENTS)
        ]
        for thread in self.threads:
            thread.start()

    def repeat(self, action: Callable[[redis.Redis], None], first: int) -> None:
        """Runs a producer or a worker until the queue stops."""
        for turn in itertools.count(first):
            pods = self.pods()
            if pods:
                pod = pods[turn % len(pods)]
                try:
                    with connect(pod, self.password) as client:
                        while not self.stopped.is_set():
                            action(client)
                except redis.RedisError as error:
                    self.errors.append(f"{pod.name}: {error!r}")
            if self.stopped.wait(REST):
                return

    def push(self, client: redis.Redis) -> None:
        job = str(next(self.numbers))
        self.attempted.append(job)
        client.lpush(self.queue, job)
        self.acknowledged.append(job)
        self.stopped.wait(REST)

    def take(self, client: redis.Redis) -> None:
        if self.faults:
            job = client.blmove(self.queue, self.done, 1, "RIGHT", "LEFT")
        else:
            _, job = client.brpop([self.queue], 1) or (None, None)
        if job is not None:
            self.received.append(job)

    def go_on(self, count: int = 300) -> None:
        """Waits until the workers have received this many more jobs."""
        enough = len(self.received) + count

        def worked() -> bool:
            if len(self.received) < enough:
                raise Failed(f"{len(self.received)} of {enough} jobs; errors: {self.errors[-3:]}")
            return True

        eventually("the queue to go on", worked, 120)

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def verify(self) -> None:
        """Stops the queue, and fails if a job was lost, doubled or invented."""
        self.stop()

        def lists() -> list[list[str]]:
            with connect(self.pods()[0], self.password) as client:
                both = client.pipeline().lrange(self.queue, 0, -1).lrange(self.done, 0, -1)
                return both.execute()

        waiting, done = eventually("the lists of the queue", lists, 30)
        taken = done if self.faults else self.received
        found = Counter(waiting + taken)
        problems = {
            "jobs were lost": set(self.acknowledged) - set(found),
            "jobs exist twice": {job for job, count in found.items() if count > 1},
            "jobs were never pushed": set(found) - set(self.attempted),
            "jobs were received twice, or are not done": Counter(self.received) - Counter(taken),
            "commands failed without a fault": [] if self.faults else self.errors,
        }
        for problem, cases in problems.items():
            if cases:
                raise Failed(f"{self.queue}: {len(cases)} {problem}: {sorted(cases)[:5]}")
        print(f"  {self.queue}: {len(self.acknowledged)} jobs, {len(self.errors)} failed commands")
