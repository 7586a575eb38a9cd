"""The Python driver's table of calls, and its calls in the background: see driver.py."""

import asyncio
import sys
import threading
from contextlib import nullcontext
from functools import partial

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
        self.queries: list[str] = []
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

    def many(self, keys: list[str]):
        def rows(value: str) -> dict[str, str]:
            return {key: value for key in keys if not key.endswith("none")}

        async def load():
            return rows(await self())

        self.queries.append(",".join(sorted(keys)))
        return rows(self()) if BLOCKING else load()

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
        result = task.result()
        return result if isinstance(result, list) else [] if result is None else [result]
    except LoadFailed:
        raise larder.LarderError("the loader has failed", "LOADER") from None


def simple_calls(prefix: str) -> dict[str, tuple]:
    """The calls that only pass arguments to the method of their name."""
    value, counter = f"{prefix}value", f"{prefix}counter"
    elements = larder.ListKey(f"{prefix}list")
    return {
        "get": (value,),
        "get_entry": (value,),
        "set": (value, "2"),
        "delete": (value,),
        "increment": (counter,),
        "touch": (value, HOUR),
        "batch": ([larder.Increment(counter), larder.Set(value, "2")],),
        "txn": ([larder.Compare.exists(value)], [larder.Increment(counter)]),
        "execute:push": (elements.push("d"),),
        "execute:take": (elements.take(),),
        "execute:take_into": (elements.take_into(larder.ListKey(f"{prefix}taken")),),
        "execute:range": (elements.range(),),
        "execute:add_score": (larder.SortedSetKey(f"{prefix}scores").increment("a"),),
        "execute:set_field": (larder.HashKey(f"{prefix}hash").set({"b": "2"}),),
    }


async def scan(client, prefix: str) -> None:
    with client.scan(f"{prefix}value") as entries:
        async for _ in items(entries):
            pass


async def watch(client, prefix: str) -> None:
    (await call(client.watch, prefix=prefix)).close()


async def lock(client, prefix: str, wait: float | None) -> None:
    held = client.lock(f"{prefix}lock", ttl=HOUR, wait=wait)
    await call(held.acquire)
    await call(held.release)


async def load(client, prefix: str, key: str, value: str | None, refresh: float = 0) -> None:
    loader = Loader().decide(value)
    await call(client.get_or_load, prefix + key, loader, lease=HOUR, refresh=refresh)


async def load_many(client, prefix: str) -> None:
    keys, loader = [f"{prefix}missing", f"{prefix}value"], Loader().decide("loaded")
    await call(client.get_or_load_many, keys, loader.many, lease=HOUR)


async def near_cache(client, prefix: str) -> None:
    with client.near_cache(f"{prefix}value") as near:
        await call(near.get, f"{prefix}value")


OTHER_CALLS = {
    "get_or_load_many": load_many,
    "near_cache": near_cache,
    "scan": scan,
    "watch": watch,
    "lock": partial(lock, wait=None),
    "lock:try": partial(lock, wait=0),
    "get_or_load": partial(load, key="missing", value="loaded"),
    "get_or_load:failing": partial(load, key="missing", value=None),
    "get_or_load:refresh": partial(load, key="stale", value="loaded", refresh=HOUR),
}


def call_names() -> list[str]:
    return [*simple_calls(""), *OTHER_CALLS]


async def run_call(client, name: str, prefix: str, deadline: float) -> None:
    with larder.deadline(deadline) if deadline else nullcontext():
        if name in OTHER_CALLS:
            await OTHER_CALLS[name](client, prefix)
        else:
            await call(getattr(client, name.partition(":")[0]), *simple_calls(prefix)[name])
