"""redis-py: writes while a node dies."""

import os

from redis import Redis, RedisError

from leader import was_killed

client = Redis.from_url(os.environ["REDIS_URL"])
written = failed = 0
while not was_killed():
    try:
        client.set(f"key:{written}", written)
    except RedisError:
        failed += 1
        continue
    if (written := written + 1) == 100:
        print("ready", flush=True)
for number in range(written):
    assert client.get(f"key:{number}") == b"%d" % number, f"key:{number} is lost"
print(f"kept {written} writes, {failed} failed")
