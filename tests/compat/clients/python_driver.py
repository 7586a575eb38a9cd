"""The driver of the Python library for test_scenarios.py. driver.py defines the protocol.

    python_driver.py blocking|asyncio

Each command is written once, as a coroutine. With the blocking client, `call` runs the library's
method in a thread, so concurrent coroutines are concurrent threads.
"""

import asyncio
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import astuple
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "clients/python/src"))

from python_calls import (  # noqa: E402
    BLOCKING,
    Loader,
    LoadFailed,
    call,
    call_names,
    items,
    result_of,
    run_call,
)

import larder  # noqa: E402

MAX_THREADS = 512


def word(value) -> str:
    if isinstance(value, bytes):
        return value.decode()
    return "-" if value is None else str(value).lower()


class Driver:
    """A method for each command. It returns the words of the reply."""

    def __init__(self):
        self.client = self.stream = None
        self.locks, self.tasks, self.loaders = {}, {}, {}

    async def close(self):
        if self.stream:
            self.stream.close()
        if self.client:
            await call(self.client.close)

    async def connect(self, keyspace, timeout_ms, idle_ms):
        await self.close()
        self.client = (larder if BLOCKING else larder.aio).connect(
            keyspace=keyspace, timeout=int(timeout_ms) / 1000, session_idle=int(idle_ms) / 1000
        )

    async def get(self, key):
        value = await call(self.client.get, key)
        return [] if value is None else [value]

    async def set(self, key, value):
        await call(self.client.set, key, value)

    async def create(self, key, value):
        await call(self.client.set, key, value, if_absent=True)

    async def delete(self, key):
        return [await call(self.client.delete, key)]

    async def incr(self, key):
        return [await call(self.client.increment, key)]

    async def set_many(self, value, *keys):
        await call(self.client.batch, [larder.Set(key, value) for key in keys])

    async def get_many(self, *keys):
        return await call(self.client.batch, map(larder.Get, keys))

    async def swap(self, key, old, new):
        when = [larder.Compare.value(key, "==", old)]
        return [(await call(self.client.txn, when, [larder.Set(key, new)])).succeeded]

    async def scan(self, prefix):
        return [entry.key async for entry in items(self.client.scan(prefix))]

    async def scan_incr(self, prefix, key):
        async for _ in items(self.client.scan(prefix)):
            total = await call(self.client.increment, key)
        return [total]

    async def count_start(self, key, threads):
        self.sums, self.failed, self.counting = [], 0, True

        async def count():
            while self.counting:
                try:
                    self.sums.append(await call(self.client.increment, key))
                except larder.LarderError as error:
                    print(f"incr {key}: {error}", file=sys.stderr)
                    self.failed += 1

        self.counters = asyncio.gather(*(count() for _ in range(int(threads))))

    async def count_progress(self):
        return [len(self.sums)]

    async def count_stop(self):
        self.counting = False
        await self.counters
        return [len(self.sums), len(set(self.sums)), self.failed]

    async def lock(self, name, ttl_ms, wait_ms):
        lock = self.client.lock(name, ttl=int(ttl_ms) / 1000, wait=int(wait_ms) / 1000)
        await call(lock.acquire)
        self.locks[name] = lock
        return [lock.token]

    async def lock_cancel(self, name, ttl_ms, after_ms):
        ttl, after = int(ttl_ms) / 1000, int(after_ms) / 1000
        lock = self.client.lock(name, ttl=ttl, wait=after if BLOCKING else None)
        with suppress(larder.LockHeld if BLOCKING else TimeoutError):
            async with asyncio.timeout(None if BLOCKING else after):
                await call(lock.acquire)
            raise AssertionError("the lock was free")

    async def lock_lost(self, name):
        return [await call(self.locks[name].wait_lost, 0)]

    async def lock_set(self, name, key, value):
        done = await call(self.client.txn, [self.locks[name].is_mine()], [larder.Set(key, value)])
        return [done.succeeded]

    async def unlock(self, name):
        await call(self.locks.pop(name).release)

    async def watch(self, prefix):
        if self.stream:
            self.stream.close()
        self.stream = stream = await call(self.client.watch, prefix=prefix)
        self.values = values = []

        async def follow():
            async for change in items(stream):
                values.append("*" if change.value == b"" else change.value)

        self.following = asyncio.create_task(follow())

    async def watch_values(self):
        if self.following.done():
            self.following.result()
        return self.values

    async def watch_many(self, key, count):
        with ExitStack() as stack:
            watches = [
                stack.enter_context(await call(self.client.watch, key)) for _ in range(int(count))
            ]
            await self.scan(key)
            await self.incr(key)
            read = next if BLOCKING else anext
            return [(await call(read, watch)).value for watch in watches]

    async def load(self, key, value, threads, load_ms):
        loads = []

        def load():
            loads.append(key)
            if not BLOCKING:
                return asyncio.sleep(int(load_ms) / 1000, value)
            time.sleep(int(load_ms) / 1000)
            return value

        calls = (call(self.client.get_or_load, key, load) for _ in range(int(threads)))
        values = await asyncio.gather(*calls)
        return [len(loads), *values]

    async def load_fail(self, key):
        def load():
            raise LoadFailed

        with suppress(LoadFailed):
            await call(self.client.get_or_load, key, load, lease=600)
            raise AssertionError("the loader's error is lost")

    async def stats(self):
        return astuple(self.client.stats())

    async def misses(self, prefix, count, way):
        async def miss(key):
            if way == "by-hand":
                await call(self.client.get, key)
                await call(self.client.set, key, "loaded")
            else:
                await call(self.client.get_or_load, key, Loader().decide("loaded"))

        begun = time.monotonic()
        await asyncio.gather(*(miss(f"{prefix}{index}") for index in range(int(count))))
        return [round((time.monotonic() - begun) * 1000)]

    async def near(self, prefix, capacity, staleness_ms):
        options = {"capacity": int(capacity), "max_staleness": int(staleness_ms) / 1000}
        self.near_cache = self.client.near_cache(prefix, **options)

    async def near_get(self, key):
        value = await call(self.near_cache.get, key)
        return [] if value is None else [value]

    async def near_stats(self):
        return astuple(self.near_cache.stats())

    async def near_speed(self, key, count):
        async def duration(get):
            begun = time.perf_counter_ns()
            value = get(key)
            if not BLOCKING:
                await value
            return time.perf_counter_ns() - begun

        return [
            statistics.median_low([await duration(get) for _ in range(int(count))])
            for get in (self.near_cache.get, self.client.get)
        ]

    async def calls(self):
        return call_names()

    async def begin(self, number, deadline_ms, name, prefix):
        running = run_call(self.client, name, prefix, int(deadline_ms) / 1000)
        self.tasks[number] = asyncio.create_task(running)

    async def begin_load(self, number, key, lease_ms, refresh_ms, fail_open, wait_ms, deadline_ms):
        self.loaders[number] = loader = Loader()
        options = {"lease": int(lease_ms) / 1000, "refresh": int(refresh_ms) / 1000}
        options |= {"fail_open": fail_open == "true", "max_wait": int(wait_ms) / 1000 or None}

        async def load(client):
            with larder.deadline(int(deadline_ms) / 1000) if int(deadline_ms) else nullcontext():
                return await call(client.get_or_load, key, loader, **options)

        self.tasks[number] = asyncio.create_task(load(self.client))

    async def begin_load_many(self, number, *keys):
        self.loaders[number] = loader = Loader()

        async def load(client):
            return list(map((await call(client.get_or_load_many, keys, loader.many)).get, keys))

        self.tasks[number] = asyncio.create_task(load(self.client))

    async def loaded_keys(self, number):
        return self.loaders[number].queries

    async def loader_returns(self, number, value):
        self.loaders[number].decide(value)

    async def loader_fails(self, number):
        self.loaders[number].decide(None)

    async def loads(self, number):
        return [self.loaders[number].runs]

    async def cancel(self, number):
        self.tasks[number].cancel()

    async def result(self, number, wait_ms):
        return await result_of(self.tasks[number], int(wait_ms) / 1000)


async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(MAX_THREADS))
    driver = Driver()
    try:
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *arguments = line.split()
            try:
                words = await getattr(driver, command.replace("-", "_"))(*arguments)
                print(" ".join(["ok", *map(word, words or [])]), flush=True)
            except larder.LarderError as error:
                reason = error.reason or "-"
                print("error", error.applied.name, reason, *str(error).split(), flush=True)
    finally:
        driver.counting = False
        await driver.close()


asyncio.run(main())
