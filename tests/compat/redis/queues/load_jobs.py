"""Jobs of Celery that do nothing. This program sends one after the other, as its benchmark does."""

import os
import sys

from celery import Celery

app = Celery("load_jobs", broker=os.environ["REDIS_URL"])
app.conf.update(task_ignore_result=True)


@app.task
def nothing(number: int) -> None:
    """Only the queue is measured."""


if __name__ == "__main__":
    for job in range(int(sys.argv[1])):
        nothing.delay(job)
