"""Jobs of RQ and Celery that hold a lock while they write pages to a cache in the same database."""

import os

from celery import Celery
from redis import Redis

app = Celery("overflow_jobs", broker=os.environ["REDIS_URL"])
PAGE = "x" * 4000


def render(name: str, pages: int) -> None:
    client = Redis.from_url(os.environ["REDIS_URL"])
    # The release fails if the lock is gone.
    with client.lock(f"lock:{name}", timeout=600):
        writes = client.pipeline(transaction=False)
        for key in (f"page:{name}:{page}" for page in range(pages)):
            # The second command is a use of the page.
            writes.set(key, PAGE, ex=3600).expire(key, 3600)
        writes.execute()
    with open(os.environ["JOBS_DONE"], "a") as done:
        done.write(f"{name}\n")


task = app.task(render)
