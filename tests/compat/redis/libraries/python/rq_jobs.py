"""RQ: each acknowledged job runs and has a result, although a node dies."""

import os
import threading

from redis import Redis, RedisError
from rq import Queue, SimpleWorker
from rq.job import Job
from rq.timeouts import TimerDeathPenalty

from leader import was_killed


class Worker(SimpleWorker):
    """A worker in a thread of this process, which has no signals."""

    death_penalty_class = TimerDeathPenalty

    def _install_signal_handlers(self) -> None:
        pass


def double(number: int) -> int:
    return 2 * number


if __name__ == "__main__":
    from rq_jobs import double  # The worker finds it by this name.

    url = os.environ["REDIS_URL"]
    queue = Queue("mail", connection=Redis.from_url(url))
    jobs: list[Job] = []
    failed = 0
    while not was_killed():
        try:
            jobs.append(queue.enqueue(double, len(jobs), result_ttl=600))
        except RedisError:
            failed += 1
        if len(jobs) == 50:
            print("ready", flush=True)

    worker = Worker([queue], connection=Redis.from_url(url))
    threading.Thread(target=worker.work, kwargs={"burst": True, "logging_level": "ERROR"}, daemon=True).start()
    for job in jobs:
        # Waits for the entry of a stream.
        result = job.latest_result(timeout=60)
        assert result is not None and result.return_value == 2 * job.args[0], job
    print(f"ran {len(jobs)} jobs, {failed} not added")
