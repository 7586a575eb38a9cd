"""The views of wsgi_app.py for asyncio, with one client for the module."""

import asyncio
import os

import larder

cache = larder.aio.connect(timeout=60)
PREFIX = os.environ["PREFIX"]


async def count() -> int:
    return await cache.increment(f"{PREFIX}count")


async def locked() -> int:
    async with cache.lock(f"{PREFIX}lock", ttl=60, wait=None):
        total = int(await cache.get(f"{PREFIX}locked") or 0) + 1
        await cache.set(f"{PREFIX}locked", str(total))
    return total


@cache.cached(f"{PREFIX}loaded", lease=60)
async def loaded() -> int:
    await asyncio.sleep(0.1)  # Lets the requests overlap.
    return await cache.increment(f"{PREFIX}queries")


async def scanned() -> int:
    return len([entry async for entry in cache.scan(f"{PREFIX}count")])


VIEWS = {view.__name__: view for view in (count, locked, loaded, scanned)}
