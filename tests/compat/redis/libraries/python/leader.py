"""How a program knows that the test has killed the leader."""

import os

from redis import Redis, RedisError

client = Redis.from_url(os.environ["REDIS_URL"])


def was_killed() -> bool:
    """The test kills the leader after "ready", and sets this key when there is a new one."""
    try:
        return bool(client.exists("leader-killed"))
    except RedisError:
        return False
