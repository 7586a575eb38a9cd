"""Jobs of Celery. `celery -A celery_jobs worker` runs them, and this program sends them."""

import os
import time
from itertools import count
from pathlib import Path

from celery import Celery
from kombu.exceptions import OperationalError

app = Celery("celery_jobs", broker=os.environ["REDIS_URL"])


@app.task
def work(number: int) -> None:
    with open(os.environ["JOBS_DONE"], "a") as done:
        # The parent of this process is the worker.
        done.write(f"{number} {os.getppid()} {time.time()}\n")


if __name__ == "__main__":
    for job in count():
        if Path(os.environ["JOBS_END"]).exists():
            break
        try:
            work.delay(job)
            print(job, flush=True)  # it is acknowledged
        except OperationalError:
            if "REDIS_RESTARTS" not in os.environ:
                raise
        time.sleep(0.005)
