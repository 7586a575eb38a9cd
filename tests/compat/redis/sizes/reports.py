"""A task of Celery with a large result. `celery -A reports worker` runs it."""

import os
import random

from celery import Celery

URL = os.environ["REDIS_URL"]
app = Celery("reports", broker=f"{URL}/0", backend=f"{URL}/1")


@app.task
def report(size: int) -> str:
    return random.Random(size).randbytes(size // 2).hex()
