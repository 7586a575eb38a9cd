"""The blocking client: the asyncio client's methods, run by the runtime `Threads`."""

import functools
import inspect
import json
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack, cast

from . import aio
from ._binding import Binding
from ._cached import CachedFunction
from ._runtime import run
from ._settings import Options, resolve
from ._stats import LoadStats, NearStats
from ._streams import Change, _Stream
from .operations import Compare, Data, Duration, Entry

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")
K = TypeVar("K", bound=Data)


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """A blocking method with the signature and the documentation of an asyncio method."""

    @functools.wraps(method)
    def blocking(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    return blocking


def _converted(
    method: Callable[Concatenate[Any, P], T], convert: Callable[[T], U]
) -> Callable[Concatenate[Any, P], U]:
    """Like `_blocking`, for a method whose result is an asyncio object."""

    @functools.wraps(method)
    def converted(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(method(self._inner, *args, **kwargs))

    return converted


class Stream(Generic[T]):
    """An iterator over a watch or a scan. `with` closes it."""

    def __init__(self, inner: _Stream[T]) -> None:
        self._inner = inner

    def close(self) -> None:
        """Ends the iteration, also in another thread."""
        self._inner.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return run(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lock:
    """`with` acquires and releases the lock. It is not reentrant.

    Threads may share the object: each has a lease of its own. Any other sees the latest holder.
    """

    def __init__(self, inner: aio.Lock) -> None:
        self._inner = inner

    acquire = _blocking(aio.Lock.acquire)
    release = _blocking(aio.Lock.release)
    wait_lost = _blocking(aio.Lock.wait_lost)

    @property
    def token(self) -> int:
        """The fencing token, which is higher than those of all earlier holders."""
        return self._inner.token

    @property
    def held(self) -> bool:
        """Whether the lease certainly lasts at this moment."""
        return self._inner.held

    def is_mine(self) -> Compare:
        """The condition that this holder has the lock, for a transaction in the same keyspace."""
        return self._inner.is_mine()

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        run(self._inner.__aexit__(kind, error, traceback))


class NearCache:
    """Keeps the values of a keyspace in this process. `with` closes it."""

    def __init__(self, inner: aio.NearCache) -> None:
        self._inner = inner

    get = _blocking(aio.NearCache.get)

    def stats(self) -> NearStats:
        """How often the cache could answer."""
        return self._inner.stats()

    def close(self) -> None:
        """Frees the values and ends the watch. Later reads go to the cluster."""
        self._inner.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _scan(inner: aio.Scan) -> Stream[Entry]:
    return Stream(inner)


def _watch(beginning: Coroutine[Any, Any, aio.Watch]) -> Stream[Change]:
    return Stream(run(beginning))


class Client:
    """A client of one keyspace, which all threads of a process may share.

    Each write is applied exactly once, also across a failover.
    """

    def __init__(self, inner: aio.Client) -> None:
        self._inner = inner

    get = _blocking(aio.Client.get)
    get_entry = _blocking(aio.Client.get_entry)
    set = _blocking(aio.Client.set)
    delete = _blocking(aio.Client.delete)
    increment = _blocking(aio.Client.increment)
    touch = _blocking(aio.Client.touch)
    execute = _blocking(aio.Client.execute)
    batch = _blocking(aio.Client.batch)
    txn = _blocking(aio.Client.txn)
    close = _blocking(aio.Client.close)
    scan = _converted(aio.Client.scan, _scan)
    watch = _converted(aio.Client.watch, _watch)
    lock = _converted(aio.Client.lock, Lock)
    near_cache = _converted(aio.Client.near_cache, NearCache)

    def stats(self) -> LoadStats:
        """The hits, misses and loads of this client and its views, in this process."""
        return self._inner.stats()

    def keyspace(self, name: str) -> Self:
        """A view of another keyspace, with the same connections. Its `close` does nothing."""
        return type(self)(self._inner.keyspace(name))

    def get_or_load(
        self,
        key: Data,
        load: Callable[[], Data],
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
        fail_open: bool = False,
        max_wait: Duration | None = None,
    ) -> bytes:
        """Returns the value. If the key is missing, one of all clients loads and stores it.

        `larder.aio.Client.get_or_load` describes the arguments.
        """
        loading = self._inner.get_or_load(
            key,
            _coroutine(load),
            ttl=ttl,
            lease=lease,
            refresh=refresh,
            fail_open=fail_open,
            max_wait=max_wait,
        )
        return run(loading)

    def get_or_load_many(
        self,
        keys: Iterable[K],
        load: Callable[[list[K]], Mapping[K, Data]],
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
        fail_open: bool = False,
        max_wait: Duration | None = None,
    ) -> dict[K, bytes]:
        """Like `get_or_load`, with one call of `load` for all keys that are missing.

        `larder.aio.Client.get_or_load_many` has the details.
        """
        loading = self._inner.get_or_load_many(
            keys,
            _coroutine(load),
            ttl=ttl,
            lease=lease,
            refresh=refresh,
            fail_open=fail_open,
            max_wait=max_wait,
        )
        return run(loading)

    def cached(
        self,
        key: str,
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
        dumps: Callable[[Any], Data] = json.dumps,
        loads: Callable[[bytes], Any] = json.loads,
        fail_open: bool = False,
        ignore: Collection[str] = (),
        max_wait: Duration | None = None,
    ) -> Callable[[Callable[P, T]], CachedFunction[P, T]]:
        """`get_or_load` as a decorator. `key` names the function's arguments: `"user:{id}"`.

        An argument that is neither in the key nor in `ignore` causes a warning. The function gets
        the attributes `key` and `invalidate`. An entry that `loads` refuses is loaded again.
        """

        def decorate(function: Callable[P, T]) -> CachedFunction[P, T]:
            inner = self._inner.cached(
                key,
                ttl=ttl,
                lease=lease,
                refresh=refresh,
                dumps=dumps,
                loads=loads,
                fail_open=fail_open,
                ignore=ignore,
                max_wait=max_wait,
            )(_coroutine(function))

            @functools.wraps(function)
            def cached(*args: P.args, **kwargs: P.kwargs) -> T:
                return run(inner(*args, **kwargs))

            def invalidate(*args: Any, **kwargs: Any) -> bool:
                return run(inner.invalidate(*args, **kwargs))

            vars(cached).update(key=inner.key, invalidate=invalidate)
            return cast(CachedFunction[P, T], cached)

        return decorate

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _coroutine(function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    if inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{getattr(function, '__name__', 'the loader')} is an `async def`, which the blocking "
            "client cannot await; use a client from larder.aio.connect()"
        )

    @functools.wraps(function)
    async def coroutine(*args: P.args, **kwargs: P.kwargs) -> T:
        return function(*args, **kwargs)

    return coroutine


def connect(endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> Client:
    """Returns a client, which connects with its first call.

    `endpoints` are `host:port`, in a list or separated by commas. The default is
    `LARDER_ENDPOINTS`, or the nodes of `larder dev`. `Options` lists the other arguments.
    """
    settings = resolve(endpoints, options)
    return Client(aio.Client(Binding(settings, blocking=True), settings.keyspace))
