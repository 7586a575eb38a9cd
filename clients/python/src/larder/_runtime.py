"""All that differs between blocking and asyncio clients: how they wait.

The client's logic is written once, as coroutines that await only a `Runtime`. The methods of
`Threads` block instead of suspending, so `run` finishes such a coroutine without an event loop.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Protocol, TypeVar

import grpc

from ._status import broken

T = TypeVar("T")
Job = Callable[[], Coroutine[Any, Any, None]]

# The most threads for the jobs of one `gather`.
_MAX_THREADS = 16


class Runtime(Protocol):
    # The module that opens channels: `grpc` or `grpc.aio`.
    channels: Any
    Event: Any
    Mutex: Any

    def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Awaitable[Any]:
        """Makes a unary call."""

    async def read(self, stream: Any) -> Any:
        """The next message of a stream, or None at its end."""

    async def close(self, channel: Any) -> None: ...

    def closer(self, channel: Any) -> Callable[[], object]:
        """A function that closes the channel, and that the garbage collector may call."""

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, event: Any, seconds: float) -> bool:
        """Whether the event was set in time."""

    async def acquire(self, mutex: Any, seconds: float) -> bool:
        """Whether the mutex was acquired in time."""

    def spawn(self, job: Job) -> None:
        """Runs a job in the background."""

    async def gather(self, jobs: Sequence[Job]) -> None:
        """Runs jobs concurrently."""


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Finishes a coroutine whose runtime is `Threads`."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise AssertionError("a coroutine of the blocking client never suspends")


class Threads:
    channels: Any = grpc
    Event: Any = threading.Event
    Mutex: Any = staticmethod(threading.Lock)

    async def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Any:
        return method(request, timeout, metadata)

    async def read(self, stream: Any) -> Any:
        return next(stream, None)

    async def close(self, channel: Any) -> None:
        channel.close()

    def closer(self, channel: Any) -> Callable[[], object]:
        # A blocking channel closes itself with its last reference.
        return lambda: None

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> bool:
        return bool(event.wait(max(seconds, 0)))

    async def acquire(self, mutex: Any, seconds: float) -> bool:
        return bool(mutex.acquire(timeout=max(seconds, 0)))

    def spawn(self, job: Job) -> None:
        threading.Thread(target=lambda: run(job()), name="larder", daemon=True).start()

    async def gather(self, jobs: Sequence[Job]) -> None:
        with ThreadPoolExecutor(_MAX_THREADS, "larder") as threads:
            list(threads.map(lambda job: run(job()), jobs))


class Asyncio:
    channels: Any = grpc.aio
    Event: Any = asyncio.Event
    Mutex: Any = asyncio.Lock

    def __init__(self) -> None:
        # The event loop keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Awaitable[Any]:
        return _reply(method(request, timeout=timeout, metadata=metadata))

    async def read(self, stream: Any) -> Any:
        message = await _reply(stream.read())
        return None if message is grpc.aio.EOF else message

    async def close(self, channel: Any) -> None:
        await channel.close()

    def closer(self, channel: Any) -> Callable[[], object]:
        loop = asyncio.get_running_loop()

        def close() -> None:
            with suppress(RuntimeError):  # The loop has ended.
                loop.call_soon_threadsafe(self.spawn, channel.close)

        return close

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> bool:
        return await _within(event.wait(), seconds)

    async def acquire(self, mutex: Any, seconds: float) -> bool:
        return await _within(mutex.acquire(), seconds)

    def spawn(self, job: Job) -> None:
        task = asyncio.create_task(job())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def gather(self, jobs: Sequence[Job]) -> None:
        await asyncio.gather(*(job() for job in jobs))


async def _reply(call: Awaitable[T]) -> T:
    """grpc.aio reports a cancelled call like a cancelled task. This tells them apart."""
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    cancellations = task.cancelling()
    try:
        return await call
    except asyncio.CancelledError:
        if task.cancelling() > cancellations:
            raise
        raise broken("the call was cancelled") from None


async def _within(waiting: Awaitable[object], seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await waiting
    except TimeoutError:
        return False
    return True
