"""The asyncio client. The blocking client runs the same methods."""

import functools
import json
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from typing import Any, ParamSpec, Self, TypeVar, Unpack

from ._batch import Batch
from ._binding import Binding
from ._consistency import Consistency as Consistency
from ._consistency import read_options
from ._fill import Fill
from ._key_format import key_format
from ._lock import Lock
from ._settings import Options, resolve
from ._streams import Position, Scan, Watch
from ._values import MAX_TTL_MS, Data, Duration, encode, keyspace_name, milliseconds, seconds
from .operations import (
    Compare,
    Delete,
    Entry,
    Get,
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

__all__ = ["Client", "Lock", "Scan", "Watch", "connect"]

P = ParamSpec("P")
T = TypeVar("T")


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
        cluster, request = self._binding.cluster(), pb.GetRequest(key=encode(key))
        if self._keyspace:
            request.keyspace = self._keyspace
        if consistency == "linearizable":
            return cluster.calls.call("Get", request, cluster.deadline())
        return cluster.read("Get", request, read_options(consistency), cluster.deadline())

    async def execute(
        self, operation: Returning[T], *, consistency: Consistency = "linearizable"
    ) -> T:
        """Executes one operation, such as `ListKey("jobs").push("a")`, and returns its result."""
        cluster, options = self._binding.cluster(), read_options(consistency)
        request = operation.request(self._keyspace)
        if hasattr(request, "session"):
            response = await cluster.write(method_of(request), request)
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
        batch = Batch(self._binding.cluster(), self._keyspace, list(operations), consistency)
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
            response = await cluster.write("Txn", request)
        branch = then if response.succeeded else otherwise
        return TxnResult(response.succeeded, list(map(result_in, branch, response.results)))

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
    ) -> bytes:
        """Returns the value. If the key is missing, one of all clients loads and stores it.

        The other clients wait. If the loader's process dies, one of them takes over after `lease`.
        A key that expires within `refresh` is loaded early. `load` runs at most once, and its value
        is returned even if it cannot be stored. With `fail_open`, `load` also runs if no node
        replies in time.
        """
        get = Get(key).request(self._keyspace)
        get.fill.lease_ms, get.fill.refresh_ms = milliseconds(lease), milliseconds(refresh)
        if get.fill.lease_ms < 1:
            raise ValueError(f"the lease is {lease}; give one above 0")
        store = Set(key, b"", ttl=ttl).request(self._keyspace)
        # The node's refusal would only be logged, because the caller gets the loaded value.
        if ttl is not None and not 0 < store.ttl_ms <= MAX_TTL_MS:
            raise ValueError(f"the TTL is {ttl}; give one above 0 and up to 100 years, or None")
        return await Fill(self._binding.cluster(), get, store).get_or_load(load, fail_open)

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
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T]]]:
        """`get_or_load` as a decorator. `key` names the function's arguments: `"user:{id}"`.

        An argument that is neither in the key nor in `ignore` causes a warning.
        """

        def decorate(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
            key_of = key_format(key, function, ignore)

            @functools.wraps(function)
            async def cached(*args: P.args, **kwargs: P.kwargs) -> T:
                async def load() -> Data:
                    return dumps(await function(*args, **kwargs))

                name = key_of(*args, **kwargs)
                value = await self.get_or_load(
                    name, load, ttl=ttl, lease=lease, refresh=refresh, fail_open=fail_open
                )
                result: T = loads(value)
                return result

            return cached

        return decorate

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
