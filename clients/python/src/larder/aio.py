"""The asyncio client. The blocking client runs the same methods."""

import functools
import json
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from time import monotonic
from typing import Any, ParamSpec, Self, TypeVar, Unpack, cast

from ._batch import Batch
from ._binding import Binding
from ._cached import CachedCoroutine as CachedCoroutine
from ._consistency import Consistency as Consistency
from ._consistency import read_options
from ._deadline import explicit_deadline
from ._fill import Fill, FillOptions, Loader, fill_options
from ._key_format import KeyFormat
from ._lock import Lock
from ._near import NearCache, NearOptions
from ._settings import Options, resolve
from ._stats import LoadStats
from ._streams import Position, Scan, Watch
from ._values import Data, Duration, encode, keyspace_name, seconds
from .operations import (
    Compare,
    Delete,
    Entry,
    Increment,
    Operation,
    Result,
    Returning,
    Set,
    Touch,
    TxnResult,
    entry_of,
    is_read,
    method_of,
    operation_message,
    result_in,
    value_of,
)
from .v1 import cache_pb2 as pb

__all__ = ["Client", "Lock", "NearCache", "Scan", "Watch", "connect"]

P = ParamSpec("P")
T = TypeVar("T")
K = TypeVar("K", bound=Data)

_log = logging.getLogger("larder")


def connect(endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> "Client":
    """Like `larder.connect`, for asyncio. Each event loop gets its own connections."""
    settings = resolve(endpoints, options)
    return Client(Binding(settings, blocking=False), settings.keyspace)


class Client:
    """A client of one keyspace. Each write is applied exactly once, also across a failover."""

    def __init__(self, binding: Binding, keyspace: str, *, is_view: bool = False) -> None:
        self._binding, self._keyspace, self._is_view = binding, keyspace, is_view

    def keyspace(self, name: str) -> Self:
        """A view of another keyspace, with the same connections. Its `close` does nothing."""
        return type(self)(self._binding, keyspace_name(name), is_view=True)

    async def get(self, key: Data, *, consistency: Consistency = "linearizable") -> bytes | None:
        """The value, or None if the key is missing."""
        return value_of(await self._get(key, consistency))

    async def get_entry(
        self, key: Data, *, consistency: Consistency = "linearizable"
    ) -> Entry | None:
        """The value with its version and TTL, or None if the key is missing."""
        response = await self._get(key, consistency)
        return entry_of(encode(key), response) if response.found else None

    def _get(self, key: Data, consistency: Consistency) -> Awaitable[pb.GetResponse]:
        # Each call of a function here costs a Get about a percent, so two of them are inlined.
        cluster = self._binding.cluster()
        request = pb.GetRequest(key=key if type(key) is bytes else encode(key))
        deadline = explicit_deadline() or monotonic() + cluster.timeout
        if self._keyspace:
            request.keyspace = self._keyspace
        if consistency == "linearizable":
            return cluster.calls.call("Get", request, deadline)
        return cluster.read("Get", request, read_options(consistency), deadline)

    async def execute(
        self, operation: Returning[T], *, consistency: Consistency = "linearizable"
    ) -> T:
        """Executes one operation, such as `ListKey("jobs").push("a")`, and returns its result."""
        cluster, options = self._binding.cluster(), read_options(consistency)
        request = operation.request(self._keyspace)
        if hasattr(request, "session"):
            response = await cluster.write(method_of(request), request, cluster.deadline())
        else:
            response = await cluster.read(method_of(request), request, options, cluster.deadline())
        result: T = operation.result(response)
        return result

    async def set(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
    ) -> int:
        """Returns the key's new version. Raises `ConditionFailed` if a condition does not hold."""
        operation = Set(
            key,
            value,
            ttl=ttl,
            keep_ttl=keep_ttl,
            if_absent=if_absent,
            if_present=if_present,
            if_version=if_version,
        )
        return await self.execute(operation)

    async def delete(self, key: Data, *, if_version: int | None = None) -> bool:
        """Returns whether the key existed."""
        return await self.execute(Delete(key, if_version=if_version))

    async def increment(self, key: Data, delta: int = 1, *, ttl: Duration | None = None) -> int:
        """Returns the sum. A missing key counts as 0, and only a new key gets the TTL."""
        return await self.execute(Increment(key, delta, ttl=ttl))

    async def touch(self, key: Data, ttl: Duration | None, *, extend: bool = False) -> bool:
        """Sets the TTL, and keeps the value and the version. Returns whether the key exists.

        None removes the TTL. `extend` adds to the TTL that the key has.
        """
        return await self.execute(Touch(key, ttl, extend=extend))

    async def batch(
        self, operations: Iterable[Operation], *, consistency: Consistency = "linearizable"
    ) -> list[Result]:
        """Executes operations in order, but not atomically.

        In a spread keyspace, the order holds within a hash slot. Raises `BatchFailed` if any
        operation fails.
        """
        cluster, operations = self._binding.cluster(), list(operations)
        batch = Batch(cluster, self._keyspace, operations, consistency, cluster.deadline())
        return await batch.execute()

    async def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> TxnResult:
        """Atomically applies `then` if all compares hold, and `otherwise` if not."""
        cluster, then, otherwise = self._binding.cluster(), list(then), list(otherwise)
        when = list(when)
        if not all(isinstance(compare, Compare) for compare in when):
            raise TypeError("the first argument has compares; pass operations as then=[...]")
        request = pb.TxnRequest(
            keyspace=self._keyspace,
            compares=[compare.message_for(self._keyspace) for compare in when],
            then=[operation_message(operation, "") for operation in then],
            otherwise=[operation_message(operation, "") for operation in otherwise],
        )
        if all(map(is_read, (*request.then, *request.otherwise))):
            response = await cluster.calls.call("Txn", request, cluster.deadline())
        else:
            response = await cluster.write("Txn", request, cluster.deadline())
        branch = then if response.succeeded else otherwise
        results = map(result_in, branch, response.results, strict=True)
        return TxnResult(response.succeeded, list(results))

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
        consistency: Consistency = "linearizable",
    ) -> Scan:
        """Iterates over keys in byte order. `end` is exclusive, and a limit of 0 means all."""
        request = pb.ScanRequest(
            keyspace=self._keyspace,
            prefix=encode(prefix),
            start=encode(start),
            end=encode(end),
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            read=read_options(consistency),
            elements=True,
        )
        return Scan(self._binding, request)

    async def watch(
        self,
        key: Data = b"",
        *,
        prefix: Data = b"",
        after: Position | None = None,
        present: bool = False,
        previous: bool = False,
    ) -> Watch:
        """Watches one key or a prefix. The watch reports every write after this method returns.

        `after` resumes at the position of a change. `present` reports the existing keys first, and
        `previous` adds what each key had before.
        """
        keys = pb.WatchRange(keyspace=self._keyspace, key=encode(key), prefix=encode(prefix))
        request = pb.WatchRequest(
            ranges=[keys],
            after=pb.WatchPosition(**Position(*after)._asdict()) if after else None,
            present=present,
            previous=previous,
            collections=True,
        )
        watch = Watch(self._binding, request)
        await watch.begin()
        return watch

    def lock(self, name: Data, *, ttl: Duration = 10, wait: Duration | None = 60) -> Lock:
        """A lock, which is not acquired yet.

        If its holder dies, the lock is free after `ttl`: 1 second to 1 hour. `wait` limits the time
        in its queue, and None waits for ever.
        """
        limit = math.inf if wait is None else seconds(wait)
        return Lock(self._binding, self._keyspace, encode(name), seconds(ttl), limit)

    async def get_or_load(
        self,
        key: Data,
        load: Callable[[], Awaitable[Data]],
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
        fail_open: bool = False,
        max_wait: Duration | None = None,
    ) -> bytes:
        """Returns the value. If the key is missing, one of all clients loads and stores it.

        The other clients wait. If the loader's process dies, one of them takes over after `lease`.
        A key that expires within `refresh` is loaded early. `load` runs at most once, and its value
        is returned even if it cannot be stored. Its value or its error also goes to this client's
        other callers that asked before it began.

        With `fail_open`, `load` also runs while the key's shard is down. `max_wait` limits the wait
        for other processes, including the nodes: then the call raises `Unavailable`.
        """
        options = fill_options(ttl, lease, refresh, fail_open, max_wait)
        return await self._get_or_load(encode(key), load, options)

    async def _get_or_load(
        self, key: bytes, load: Callable[[], Awaitable[Data]], options: FillOptions
    ) -> bytes:
        async def load_one(_: list[bytes]) -> dict[bytes, bytes]:
            return {key: encode(await load())}

        return (await self._fill(options, load_one).values([key], may_lack=False))[key]

    def _fill(self, options: FillOptions, load: Loader) -> Fill:
        binding = self._binding
        return Fill(binding.cluster(), self._keyspace, options, load, binding.counters())

    async def get_or_load_many(
        self,
        keys: Iterable[K],
        load: Callable[[list[K]], Awaitable[Mapping[K, Data]]],
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
        fail_open: bool = False,
        max_wait: Duration | None = None,
    ) -> dict[K, bytes]:
        """Like `get_or_load`, with one call of `load` for all keys that are missing.

        A key that `load` leaves out is neither stored nor returned. Keys that another caller loads
        are awaited afterwards. If that caller stores none, `load` is called again for them.
        """
        if isinstance(keys, str | bytes):
            raise TypeError("get_or_load_many takes several keys; pass a list, or call get_or_load")
        options = fill_options(ttl, lease, refresh, fail_open, max_wait)
        given = {encode(key): key for key in keys}

        async def load_many(missing: list[bytes]) -> dict[bytes, bytes]:
            loaded = await load([given[key] for key in missing])
            if not isinstance(loaded, Mapping):
                raise TypeError(f"the loader returned a {type(loaded).__name__}; return a dict")
            return {encode(key): encode(value) for key, value in loaded.items()}

        values = await self._fill(options, load_many).values(list(given), may_lack=True)
        return {key: values[name] for name, key in given.items() if name in values}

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
    ) -> Callable[[Callable[P, Awaitable[T]]], CachedCoroutine[P, T]]:
        """`get_or_load` as a decorator. `key` names the function's arguments: `"user:{id}"`.

        An argument that is neither in the key nor in `ignore` causes a warning. The function gets
        the attributes `key` and `invalidate`. An entry that `loads` refuses is loaded again.
        """
        options = fill_options(ttl, lease, refresh, fail_open, max_wait)

        def decorate(function: Callable[P, Awaitable[T]]) -> CachedCoroutine[P, T]:
            keys = KeyFormat(key, function, ignore)

            @functools.wraps(function)
            async def cached(*args: P.args, **kwargs: P.kwargs) -> Any:
                name, has_loaded = encode(keys.of_call(*args, **kwargs)), False

                async def load() -> Data:
                    nonlocal has_loaded
                    has_loaded = True
                    return dumps(await function(*args, **kwargs))

                value = await self._get_or_load(name, load, options)
                try:
                    return loads(value)
                except Exception as error:
                    if has_loaded:
                        raise
                    _log.warning("loading %r again, because it does not parse: %r", name, error)
                # Another caller may have replaced the entry by now.
                entry = await self.get_entry(name)
                if entry and entry.value == value:
                    await self.txn([Compare.version(name, "==", entry.version)], [Delete(name)])
                return loads(await self._get_or_load(name, load, options))

            async def invalidate(*args: Any, **kwargs: Any) -> bool:
                return await self.delete(keys.of_some(*args, **kwargs))

            vars(cached).update(key=keys.of_some, invalidate=invalidate)
            return cast(CachedCoroutine[P, T], cached)

        return decorate

    def stats(self) -> LoadStats:
        """The hits, misses and loads of this client and its views, in this process."""
        counts = self._binding.counters()
        return LoadStats(counts.hits, counts.misses, counts.loads, counts.load_errors)

    def near_cache(
        self, prefix: Data = b"", *, capacity: int = 64 << 20, max_staleness: Duration = 1
    ) -> NearCache:
        """Keeps up to `capacity` bytes of the keys with this prefix in the process.

        A value includes every write that was acknowledged `max_staleness` ago, and every write of
        this client. In a spread keyspace, the prefix needs a whole hash tag.
        """
        options = NearOptions(self._keyspace, encode(prefix), capacity, seconds(max_staleness))
        return NearCache(self._binding, options)

    async def close(self) -> None:
        """Closes the session and the connections, also for the views from `keyspace`.

        A lock that is still held is lost first, so that its holder knows, and then released.
        """
        if not self._is_view:
            await self._binding.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
