"""coredis, the client of streaQ: writes while a node dies."""

import asyncio
import os

from coredis import Redis
from coredis.exceptions import RedisError

from leader import was_killed


async def main() -> None:
    written = failed = 0
    async with Redis.from_url(os.environ["REDIS_URL"]) as client:
        while not was_killed():
            try:
                await client.set(f"key:{written}", written)
            except RedisError:
                failed += 1
                continue
            if (written := written + 1) == 100:
                print("ready", flush=True)
        for number in range(written):
            assert await client.get(f"key:{number}") == b"%d" % number, f"key:{number} is lost"
    print(f"kept {written} writes, {failed} failed")


asyncio.run(main())
