"""The asyncio client. The blocking client runs the same methods."""

import functools
import json
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, Literal, ParamSpec, Self, TypeVar, Unpack

from . import _fill
from ._batch import Batch
from ._cluster import Cluster
from ._lock import Lock
from ._runtime import Asyncio
from ._settings import Options, resolve
from ._streams import Position, Scan, Watch
from .operations import (
    Compare,
    Data,
    Delete,
    Duration,
    Entry,
    Get,
    Increment,
    Operation,
    Result,
    Set,
    TxnResult,
    encode,
    entry_of,
    milliseconds,
    operation_message,
    result_of,
    seconds,
    value_of,
)
from .v1 import cache_pb2 as pb

__all__ = ["Client", "Lock", "Scan", "Watch", "connect"]

P = ParamSpec("P")
T = TypeVar("T")
Consistency = Literal["linearizable", "lease", "local"]

_CONSISTENCIES = {"lease": pb.CONSISTENCY_LEASE, "local": pb.CONSISTENCY_LOCAL}


def connect(endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> "Client":
    """Like `larder.connect`, for the tasks of one event loop."""
    settings = resolve(endpoints, options)
    return Client(Cluster(settings, Asyncio()), settings.keyspace)


class Client:
    """A client of one keyspace. Each write is applied exactly once, also across a failover."""

    def __init__(self, cluster: Cluster, keyspace: str) -> None:
        self._cluster, self._keyspace = cluster, keyspace

    def keyspace(self, name: str) -> Self:
        """A client of another keyspace, with the same connections and session."""
        return type(self)(self._cluster, name)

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
        cluster, request = self._cluster, pb.GetRequest(key=encode(key))
        if self._keyspace:
            request.keyspace = self._keyspace
        if consistency != "linearizable":
            if consistency not in _CONSISTENCIES:
                raise ValueError(f"{consistency!r} is not linearizable, lease or local")
            request.read.consistency = _CONSISTENCIES[consistency]
        caller = cluster.local if consistency == "local" else cluster.calls
        return caller.call("Get", request, cluster.deadline())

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
        request = Set(
            key,
            value,
            ttl=ttl,
            keep_ttl=keep_ttl,
            if_absent=if_absent,
            if_present=if_present,
            if_version=if_version,
        ).request(self._keyspace)
        return int((await self._cluster.write("Set", request)).version)

    async def delete(self, key: Data, *, if_version: int | None = None) -> bool:
        """Returns whether the key existed."""
        request = Delete(key, if_version=if_version).request(self._keyspace)
        return bool((await self._cluster.write("Delete", request)).deleted)

    async def increment(self, key: Data, delta: int = 1, *, ttl: Duration | None = None) -> int:
        """Returns the sum. A missing key counts as 0, and only a new key gets the TTL."""
        request = Increment(key, delta, ttl=ttl).request(self._keyspace)
        return int((await self._cluster.write("Increment", request)).value)

    async def touch(self, key: Data, ttl: Duration) -> bool:
        """Sets the TTL, and keeps the value and the version. Returns whether the key exists."""
        request = pb.TouchRequest(
            key=encode(key), keyspace=self._keyspace, set_ttl_ms=milliseconds(ttl)
        )
        return bool((await self._cluster.write("Touch", request)).found)

    async def batch(self, operations: Iterable[Operation]) -> list[Result]:
        """Executes up to 1,024 operations in order, but not atomically.

        In a spread keyspace, the order holds within a hash slot. Raises `BatchFailed` if any
        operation fails.
        """
        return await Batch(self._cluster, self._keyspace, list(operations)).execute()

    async def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> TxnResult:
        """Atomically applies `then` if all compares hold, and `otherwise` if not."""
        request = pb.TxnRequest(
            keyspace=self._keyspace,
            compares=[compare.message for compare in when],
            then=[operation_message(operation, "") for operation in then],
            otherwise=[operation_message(operation, "") for operation in otherwise],
        )
        if all(operation.HasField("get") for operation in (*request.then, *request.otherwise)):
            response = await self._cluster.calls.call("Txn", request, self._cluster.deadline())
        else:
            response = await self._cluster.write("Txn", request)
        return TxnResult(response.succeeded, [result_of(result) for result in response.results])

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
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
        )
        return Scan(self._cluster, self._cluster.waiting, request)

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
        watch = Watch(self._cluster, self._cluster.waiting, request)
        await watch.begin()
        return watch

    def lock(self, name: Data, *, ttl: Duration = 10, wait: Duration | None = 60) -> Lock:
        """A lock, which is not acquired yet.

        If its holder dies, the lock is free after `ttl`: 1 second to 1 hour. `wait` limits the time
        in its queue, and None waits for ever.
        """
        limit = math.inf if wait is None else seconds(wait)
        return Lock(self._cluster, self._keyspace, encode(name), seconds(ttl), limit)

    async def get_or_load(
        self,
        key: Data,
        load: Callable[[], Awaitable[Data]],
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
    ) -> bytes:
        """Returns the value. If the key is missing, one of all clients loads and stores it.

        The other clients wait, and one of them takes over after `lease`. A key that expires within
        `refresh` is loaded early. If the key is written or deleted during a load, the loaded value
        is dropped as stale, and the key is read again.
        """
        get = Get(key).request(self._keyspace)
        get.fill.lease_ms, get.fill.refresh_ms = milliseconds(lease), milliseconds(refresh)
        if get.fill.lease_ms < 1:
            raise ValueError(f"the lease is {lease}; give one above 0")
        store = Set(key, b"", ttl=ttl).request(self._keyspace)
        return await _fill.get_or_load(self._cluster, get, store, load)

    def cached(
        self,
        key: str,
        *,
        ttl: Duration | None = None,
        lease: Duration = 10,
        refresh: Duration = 0,
        dumps: Callable[[Any], Data] = json.dumps,
        loads: Callable[[bytes], Any] = json.loads,
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T]]]:
        """`get_or_load` as a decorator. `key` names the function's arguments: `"user:{id}"`."""

        def decorate(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
            key_of = _fill.key_format(key, function)

            @functools.wraps(function)
            async def cached(*args: P.args, **kwargs: P.kwargs) -> T:
                async def load() -> Data:
                    return dumps(await function(*args, **kwargs))

                value = await self.get_or_load(
                    key_of(*args, **kwargs), load, ttl=ttl, lease=lease, refresh=refresh
                )
                result: T = loads(value)
                return result

            return cached

        return decorate

    async def close(self) -> None:
        """Releases all locks, and closes the session and the connections of all keyspaces."""
        await self._cluster.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
