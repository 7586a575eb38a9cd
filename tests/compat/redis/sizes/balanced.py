"""Libraries behind one address, where each connection reaches the next of three nodes."""

import os
import random
import subprocess
from pathlib import Path

from django.core.cache.backends.redis import RedisCache
from redis import Redis

from harness.timeouts import converges

NODES = 3


def sidekiq_schedule(url: str, size: int = 5_000_000) -> None:
    """Sidekiq removes a due job from a sorted set by its value. A small job is due after it."""
    where = {"cwd": Path(__file__).parent, "env": os.environ | {"REDIS_URL": url}}
    client, program = Redis.from_url(url), "./scheduled_jobs.rb"
    worker = subprocess.Popen(["sidekiq", "-r", program, "-c", "1"], **where)
    try:
        subprocess.run(["ruby", program, str(size), "10"], timeout=60, check=True, **where)
        converges("both scheduled jobs to run", lambda: client.llen("measured") >= 2)
    finally:
        worker.kill()
        worker.wait()
    assert client.lrange("measured", 0, -1) == [b"%d" % size, b"10"]
    assert not client.exists("schedule", "retry", "queue:default"), "a job is left"
    print(f"Sidekiq ran a scheduled job of {size} bytes, and the next one")


def django_set_many(url: str, size: int = 6_000_000) -> None:
    """Django sends one MSET in MULTI. With a timeout, an EXPIRE of each key follows."""
    for timeout in [3600] * NODES + [None]:
        cache = RedisCache(url, {})
        pages = {f"page-{number}": random.randbytes(size // 60) for number in range(60)}
        assert cache.set_many(pages, timeout) == []
        assert cache.get_many(pages) == pages, "Django has read other pages"
        client = cache._cache.get_client()
        assert all((client.ttl(cache.make_key(key)) > 0) == bool(timeout) for key in pages)
        cache.delete_many(pages)
    print(f"Django stored {size} bytes with one set_many")


def registered_script(url: str) -> None:
    """A pipeline of redis-py loads a script only if SCRIPT EXISTS does not find it."""
    clients = [Redis.from_url(url) for _ in range(NODES)]
    for first in range(NODES):
        # Each node is the first to get a new script.
        text = f"return redis.call('INCRBY', KEYS[1], ARGV[1]) -- {first}"
        clients[first].delete("from", "to")
        for count, client in enumerate(clients[first:] + clients[:first], 1):
            pipeline = client.pipeline().decrby("from", 10)
            client.register_script(text)(["to"], [10], pipeline)
            replies = pipeline.execute(raise_on_error=False)
            assert replies == [-10 * count, 10 * count], replies
    print("redis-py ran a registered script in a pipeline on each node")
