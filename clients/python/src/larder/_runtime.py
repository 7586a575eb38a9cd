"""All that differs between blocking and asyncio clients: how they wait.

The client's logic is written once, as coroutines that await only a `Runtime`. The methods of
`Threads` block instead of suspending, so `run` finishes such a coroutine without an event loop.
"""

import asyncio
import importlib
import math
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Protocol, TypeVar

import grpc

from ._descriptors import is_uwsgi_master
from ._status import broken

T = TypeVar("T")
Job = Callable[[], Coroutine[Any, Any, None]]
Verdict = Callable[[], Awaitable[bool]]

# The most threads for the jobs of one `gather`.
_MAX_THREADS = 16
# Seconds for closing a blocking channel.
_CLOSE_TIMEOUT = 1.0
# Seconds for which a thread waits for another job. Starting one costs as much as a call.
_IDLE_TIMEOUT = 1.0


class Runtime(Protocol):
    # The module that opens channels: `grpc` or `grpc.aio`.
    channels: Any
    Event: Any
    Mutex: Any

    def open(self, factory: Any, arguments: Sequence[Any], interceptors: Sequence[Any]) -> Any:
        """Opens a channel with a function of `channels`."""

    def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Awaitable[Any]:
        """Makes a unary call."""

    async def headers(self, stream: Any, seconds: float) -> None:
        """Waits until the node has accepted or refused a stream, or raises TimeoutError."""

    async def read(self, stream: Any, seconds: float) -> Any:
        """The next message of a stream, or None at its end. Raises TimeoutError."""

    async def close(self, channel: Any) -> None: ...

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, event: Any, seconds: float) -> bool:
        """Whether the event was set in time."""

    async def acquire(self, mutex: Any, seconds: float) -> bool:
        """Whether the mutex was acquired in time."""

    async def unless(
        self, call: Callable[[float], Awaitable[T]], deadline: float, late: float, gives_up: Verdict
    ) -> T | None:
        """Calls `call` with a deadline, and `gives_up` if it is late. None if that returns true.

        A blocking call cannot be left, so its deadline is `late` instead.
        """

    def spawn(self, job: Job, *, traced: bool = True, essential: bool = False) -> None:
        """Runs a job in the background, where the caller's cancellation does not reach it.

        A `traced` job sees the caller's context variables. An `essential` job also runs while the
        process or the event loop ends, for which it may begin a second time.
        """

    def every(self, seconds: float, tick: Callable[[], bool]) -> None:
        """Calls `tick` in the background, until it returns false."""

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


def is_interruption(cause: BaseException) -> bool:
    """Whether the exception may have come from outside, to end the running task or thread."""
    if isinstance(cause, asyncio.CancelledError):
        with suppress(RuntimeError):  # No event loop runs.
            return (task := asyncio.current_task()) is None or task.cancelling() > 0
        return False
    if isinstance(cause, SystemExit):  # A signal handler may raise it.
        return threading.current_thread() is threading.main_thread()
    packages = {one.__module__.partition(".")[0] for one in type(cause).__mro__}
    is_gevents = not packages.isdisjoint(["gevent", "greenlet"])
    return is_gevents or isinstance(cause, KeyboardInterrupt | GeneratorExit)


def blocking_runtime() -> Runtime:
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        return Greenlets()
    return UwsgiMaster() if is_uwsgi_master() else Threads()


class Threads:
    channels: Any = grpc

    def __init__(self) -> None:
        # Not at import, because gevent may replace them later.
        self.Event: Any = threading.Event
        self.Mutex: Any = threading.Lock
        # For each idle thread, the mutex that wakes it, and the list in which it expects its job.
        self._idle: list[tuple[Any, list[Callable[[], None]]]] = []
        self._idle_timeout = _IDLE_TIMEOUT

    def open(self, factory: Any, arguments: Sequence[Any], interceptors: Sequence[Any]) -> Any:
        return grpc.intercept_channel(factory(*arguments), *interceptors)

    async def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Any:
        return method(request, timeout, metadata)

    async def headers(self, stream: Any, seconds: float) -> None:
        _cancel_after(stream, seconds, stream.initial_metadata)

    async def read(self, stream: Any, seconds: float) -> Any:
        return _cancel_after(stream, seconds, lambda: next(stream, None))

    async def close(self, channel: Any) -> None:
        # If Ctrl-C has interrupted the start of a call, grpcio waits for that call for ever.
        closed = self.Event()

        async def close() -> None:
            channel.close()
            closed.set()

        self.spawn(close, essential=True)
        closed.wait(_CLOSE_TIMEOUT)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> bool:
        return bool(event.wait(max(seconds, 0)))

    async def acquire(self, mutex: Any, seconds: float) -> bool:
        return bool(mutex.acquire(timeout=max(seconds, 0)))

    async def unless(
        self, call: Callable[[float], Awaitable[T]], deadline: float, late: float, gives_up: Verdict
    ) -> T | None:
        return await call(min(deadline, late))

    def spawn(self, job: Job, *, traced: bool = True, essential: bool = False) -> None:
        context = copy_context() if traced else Context()
        work: list[Callable[[], None]] = [lambda: context.run(run, job())]
        with suppress(IndexError):
            wake, expected = self._idle.pop()
            expected += work
            wake.release()
            return
        thread = threading.Thread(target=self._work, args=[work], daemon=True)
        thread.name = "larder"
        try:
            thread.start()
        except RuntimeError:
            # Python 3.12 starts no thread in an atexit handler, which may call `close`.
            if not essential:
                raise
            context.run(run, job())

    def _work(self, work: list[Callable[[], None]]) -> None:
        wake = self.Mutex()
        wake.acquire()
        while True:
            work.pop()()
            self._idle.append((wake, work))
            if not wake.acquire(timeout=self._idle_timeout):
                with suppress(ValueError):  # A job has just come.
                    self._idle.remove((wake, work))
                    return
                wake.acquire()

    def every(self, seconds: float, tick: Callable[[], bool]) -> None:
        async def repeat() -> None:
            time.sleep(seconds)
            while tick():
                time.sleep(seconds)

        with suppress(RuntimeError):  # The process is ending.
            self.spawn(repeat, traced=False)

    async def gather(self, jobs: Sequence[Job]) -> None:
        threads = ThreadPoolExecutor(_MAX_THREADS, "larder")
        try:
            contexts = [copy_context() for _ in jobs]
            list(threads.map(lambda context, job: context.run(run, job()), contexts, jobs))
        finally:
            threads.shutdown(wait=False, cancel_futures=True)


class UwsgiMaster(Threads):
    """The blocking client before uWSGI forks, where no thread idles or ticks between calls.

    uWSGI releases the GIL and then forks without Python's hooks. If another thread has taken the
    GIL at that moment, the worker waits for it for ever.
    """

    def __init__(self) -> None:
        super().__init__()
        self._idle_timeout = 0
        self._ticks: dict[Callable[[], bool], float] = {}

    def every(self, seconds: float, tick: Callable[[], bool]) -> None:
        self._ticks[tick] = seconds

    async def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Any:
        if not is_uwsgi_master():
            # Without `--master`, this process has become the first worker.
            self._idle_timeout, ticks, self._ticks = _IDLE_TIMEOUT, self._ticks, {}
            for tick, seconds in list(ticks.items()):
                super().every(seconds, tick)
            return method(request, timeout, metadata)
        done = self.Event()
        thread = threading.Thread(target=self._tick, args=[done], name="larder", daemon=True)
        with suppress(RuntimeError):  # The process is ending.
            thread.start()
        try:
            return method(request, timeout, metadata)
        finally:
            done.set()
            if thread.is_alive():
                thread.join()

    def _tick(self, done: Any) -> None:
        while self._ticks and not done.wait(min(self._ticks.copy().values(), default=0)):
            for tick in self._ticks.copy():
                if not tick():
                    self._ticks.pop(tick, None)


class Greenlets(Threads):
    """The blocking client in a process that gevent has patched."""

    def __init__(self) -> None:
        super().__init__()
        importlib.import_module("grpc.experimental.gevent").init_gevent()

    async def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Any:
        # A blocking call occupies one of gevent's 10 native threads, so 10 waiters for a lock
        # would keep out its release. All futures of a channel share one thread.
        future = method.future(request, timeout, metadata)
        try:
            return future.result()
        finally:
            future.cancel()


def _cancel_after(stream: Any, seconds: float, wait: Callable[[], T]) -> T:
    """Limits a wait on a blocking stream, which has no timeout of its own."""
    if seconds == math.inf:
        return wait()
    end = time.monotonic() + seconds
    timer = threading.Timer(seconds, stream.cancel)
    timer.daemon = True
    timer.start()
    try:
        result = wait()
    except grpc.RpcError:
        if time.monotonic() < end:
            raise
        raise TimeoutError from None
    finally:
        timer.cancel()
    if time.monotonic() >= end:
        raise TimeoutError
    return result


class _Event:
    """Like asyncio's, but a wait that times out raises nothing, and so leaves no cyclic garbage."""

    __slots__ = ("_is_set", "_waiters")

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: dict[asyncio.Future[bool], None] = {}

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters:
            _resolve(waiter, True)

    def clear(self) -> None:
        self._is_set = False

    async def wait(self, seconds: float) -> bool:
        if self._is_set:
            return True
        loop = asyncio.get_running_loop()
        self._waiters[waiter := loop.create_future()] = None
        timer = loop.call_later(seconds, _resolve, waiter, False)
        try:
            return bool(await waiter)
        finally:
            timer.cancel()
            del self._waiters[waiter]


def _resolve(waiter: asyncio.Future[bool], is_set: bool) -> None:
    if not waiter.done():
        waiter.set_result(is_set)


class Asyncio:
    """The runtime of the running event loop.

    The caller's task never waits inside grpc.aio, which replaces a task's CancelledError with its
    own, and raises the same error for a closed channel.
    """

    channels: Any = grpc.aio
    Event: Any = _Event
    Mutex: Any = asyncio.Lock

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # The event loop keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def open(self, factory: Any, arguments: Sequence[Any], interceptors: Sequence[Any]) -> Any:
        return factory(*arguments, interceptors=list(interceptors))

    async def call(self, method: Any, request: Any, timeout: float, metadata: Any) -> Any:
        call = method(request, timeout=timeout, metadata=metadata)
        try:
            if type(call) is grpc.aio.InterceptedUnaryUnaryCall:
                return await _in_task(call, math.inf)
            # Cheaper than a task, but an interceptor that fails runs no callbacks.
            done = self._loop.create_future()
            call.add_done_callback(lambda _: None if done.done() else done.set_result(None))
            await done
        except asyncio.CancelledError:
            call.cancel()
            raise
        if call.cancelled():
            raise broken("the call was cancelled")
        return await call

    async def headers(self, stream: Any, seconds: float) -> None:
        await _in_task(stream.initial_metadata(), seconds)

    async def read(self, stream: Any, seconds: float) -> Any:
        message = await _in_task(stream.read(), seconds)
        return None if message is grpc.aio.EOF else message

    async def close(self, channel: Any) -> None:
        await channel.close()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> bool:
        return bool(await event.wait(seconds))

    async def acquire(self, mutex: Any, seconds: float) -> bool:
        return await _within(mutex.acquire(), seconds)

    async def unless(
        self, call: Callable[[float], Awaitable[T]], deadline: float, late: float, gives_up: Verdict
    ) -> T | None:
        async def judge() -> None:
            if await gives_up():
                scope.reschedule(self._loop.time())

        judges: list[asyncio.Task[None]] = []
        timer = self._loop.call_later(
            late - time.monotonic(), lambda: judges.append(self._loop.create_task(judge()))
        )
        try:
            async with asyncio.timeout(None) as scope:
                return await call(deadline)
        except TimeoutError:
            if not scope.expired():
                raise
            return None
        finally:
            timer.cancel()
            for task in judges:
                task.cancel()

    def spawn(self, job: Job, *, traced: bool = True, essential: bool = False) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if essential and task.cancelled():
                self.spawn(job, traced=traced)

        if not self._loop.is_closed():
            task = self._loop.create_task(job(), context=None if traced else Context())
            self._tasks.add(task)
            task.add_done_callback(ended)

    def every(self, seconds: float, tick: Callable[[], bool]) -> None:
        loop = self._loop

        def repeat() -> None:
            if tick():
                loop.call_later(seconds, repeat)

        loop.call_later(seconds, repeat, context=Context())

    async def gather(self, jobs: Sequence[Job]) -> None:
        await asyncio.gather(*(job() for job in jobs))


async def _in_task(waiting: Awaitable[T], seconds: float) -> T:
    task = asyncio.ensure_future(waiting)
    # Otherwise asyncio logs the error of an abandoned task.
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    try:
        done, _ = await asyncio.wait([task], timeout=None if seconds == math.inf else seconds)
    finally:
        task.cancel()
    if not done:
        raise TimeoutError
    if task.cancelled():
        raise broken("the call was cancelled")
    return task.result()


async def _within(waiting: Awaitable[object], seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await waiting
    except TimeoutError:
        return False
    return True
