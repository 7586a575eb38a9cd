"""The Python driver's table of calls, and its calls in the background: see driver.py."""

import asyncio
import sys
import threading
import time

import larder

BLOCKING = {"blocking": True, "asyncio": False}[sys.argv[1]]
HOUR = 3600


async def call(method, *args, **kwargs):
    if BLOCKING:
        return await asyncio.to_thread(method, *args, **kwargs)
    return await method(*args, **kwargs)


async def items(stream):
    if BLOCKING:
        while item := await asyncio.to_thread(next, stream, None):
            yield item
    else:
        async for item in stream:
            yield item


class Loader:
    """Counts its runs, and waits for its outcome: a value, or None to fail."""

    def __init__(self):
        self.runs, self.value = 0, None
        self.decided = threading.Event() if BLOCKING else asyncio.Event()

    def decide(self, value: str | None) -> "Loader":
        self.value = value
        self.decided.set()
        return self

    def __call__(self):
        self.runs += 1
        if BLOCKING:
            self.decided.wait()
            return self.outcome()
        return self.load()

    async def load(self):
        await self.decided.wait()
        return self.outcome()

    def outcome(self) -> str:
        if self.value is None:
            raise LoadFailed
        return self.value


class LoadFailed(Exception):
    pass


async def result_of(task: asyncio.Task, wait: float) -> list:
    await asyncio.wait([task], timeout=wait)
    if not task.done():
        return ["pending"]
    if task.cancelled():
        raise larder.LarderError("cancelled", "ENDED", applied=larder.Applied.UNKNOWN)
    try:
        return [] if task.result() is None else [task.result()]
    except LoadFailed:
        raise larder.LarderError("the loader has failed", "LOADER") from None


def simple_calls(prefix: str) -> dict[str, tuple]:
    """The calls that only pass arguments to the method of their name."""
    value, counter = f"{prefix}value", f"{prefix}counter"
    return {
        "get": (value,),
        "get_entry": (value,),
        "set": (value, "2"),
        "delete": (value,),
        "increment": (counter,),
        "touch": (value, HOUR),
        "batch": ([larder.Increment(counter), larder.Set(value, "2")],),
        "txn": ([larder.Compare.exists(value)], [larder.Increment(counter)]),
    }


class Calls:
    """One call of the table."""

    OTHERS = [
        "scan",
        "watch",
        "lock",
        "lock:try",
        "get_or_load",
        "get_or_load:failing",
        "get_or_load:refresh",
    ]

    def __init__(self, client, prefix: str, deadline: float):
        self.client, self.prefix = client, prefix
        self.end = time.monotonic() + deadline if deadline else None

    @classmethod
    def names(cls) -> list[str]:
        return [*simple_calls(""), *cls.OTHERS]

    def limit(self) -> dict:
        """The argument for the rest of the deadline."""
        return {"timeout": max(self.end - time.monotonic(), 0.001)} if self.end else {}

    async def run(self, name: str) -> None:
        method, _, variant = name.partition(":")
        if name in self.OTHERS:
            await getattr(self, method)(variant)
        else:
            arguments = simple_calls(self.prefix)[name]
            await call(getattr(self.client, method), *arguments, **self.limit())

    async def scan(self, _variant):
        with self.client.scan(f"{self.prefix}value", **self.limit()) as scan:
            async for _ in items(scan):
                pass

    async def watch(self, _variant):
        (await call(self.client.watch, prefix=self.prefix, **self.limit())).close()

    async def lock(self, variant):
        lock = self.client.lock(f"{self.prefix}lock", ttl=HOUR, wait=0 if variant else None)
        await call(lock.acquire, **self.limit())
        await call(lock.release, **self.limit())

    async def get_or_load(self, variant):
        key, refresh = ("stale", HOUR) if variant == "refresh" else ("missing", 0)
        load = Loader().decide(None if variant == "failing" else "loaded")
        options = {"lease": HOUR, "refresh": refresh, **self.limit()}
        await call(self.client.get_or_load, self.prefix + key, load, **options)
