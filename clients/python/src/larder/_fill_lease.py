"""The right to load a key. A write or a deletion of the key ends it."""

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from ._background import Work
from .errors import LarderError, Unavailable
from .v1 import cache_pb2 as pb

if TYPE_CHECKING:
    from ._cluster import Cluster

_log = logging.getLogger("larder")

# The most values in a batch, and their most bytes.
_MAX_STORES, _MAX_BYTES = 256, 1 << 20


class FillLease:
    def __init__(self, cluster: "Cluster", request: pb.GetRequest, token: int) -> None:
        self._cluster, self._keyspace, self._key = cluster, request.keyspace, request.key
        self._lease_ms, self.seconds = request.fill.lease_ms, request.fill.lease_ms / 1000
        self.granted_at = monotonic()
        # 0 once the lease is used or has ended.
        self._token = token
        cluster.leases.add(self.end)

    async def renew(self) -> None:
        if self._token:
            request = self._keep_request(self._token, lease_ms=self._lease_ms)
            try:
                await self._cluster.calls.call("KeepFill", request, monotonic() + self.seconds / 2)
            except Unavailable:
                pass
            except LarderError as error:
                # The lease has ended.
                _log.debug("could not renew the lease of %r: %s", self._key, error)

    def end(self) -> None:
        """Lets the next client load at once."""
        if token := self._take():
            self._cluster.background.start(*self._ending(token))

    def _take(self) -> int:
        self._cluster.leases.discard(self.end)
        token, self._token = self._token, 0
        return 0 if self._cluster.is_inherited else token

    async def _set(self, request: pb.SetRequest, deadline: float) -> None:
        try:
            # The token counts only once, so the write needs no session.
            await self._cluster.calls.call("Set", request, deadline)
            self._cluster.breaker.replied(self._keyspace, self._key)
        except LarderError as error:
            if error.reason == "NOT_HELD":
                _log.debug("did not store %r: its lease has ended", self._key)
                return
            self._cluster.background.start(*self._ending(request.condition.fill_token))
            raise
        finally:
            self._cluster.wrote(self._keyspace, [self._key])

    def _ending(self, token: int) -> Work:
        what = f"end the lease of {self._key!r}, which expires instead"
        return what, partial(self._send_end, token)

    async def _send_end(self, token: int, deadline: float) -> None:
        keep = self._keep_request(token, end=True)
        try:
            await self._cluster.calls.call("KeepFill", keep, deadline)
        except LarderError as error:
            if error.reason != "NOT_HELD":
                raise

    def _keep_request(self, token: int, **action: Any) -> pb.KeepFillRequest:
        address: dict[str, Any] = {"key": self._key, "keyspace": self._keyspace}
        return pb.KeepFillRequest(fill_token=token, **address, **action)


_Store = tuple[FillLease, pb.SetRequest]


def settle(
    cluster: "Cluster", values: Iterable[tuple[FillLease, bytes | None]], ttl_ms: int | None
) -> list[Any]:
    """Stores each value, or ends its lease, in the background. Returns the events of the end."""
    endings: list[Work] = []
    shards: defaultdict[int, list[_Store]] = defaultdict(list)
    for lease, value in values:
        keyspace, key, token = lease._keyspace, lease._key, lease._take()
        if token and value is None:
            endings.append(lease._ending(token))
        elif token:
            request = pb.SetRequest(key=key, keyspace=keyspace, value=value, ttl_ms=ttl_ms)
            request.condition.fill_token = token
            shards[cluster.placement.shard_of(keyspace, key)].append((lease, request))
    stores = [_storing(cluster, batch) for all in shards.values() for batch in _batches(all)]
    return cluster.background.start_all(stores + endings)


def _batches(stores: list[_Store]) -> Iterator[list[_Store]]:
    batch: list[_Store] = []
    size = 0
    for store in stores:
        more = store[1].ByteSize()
        if batch and (len(batch) == _MAX_STORES or size + more > _MAX_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(store)
        size += more
    yield batch


def _storing(cluster: "Cluster", batch: list[_Store]) -> Work:
    lease, request = batch[0]
    if len(batch) == 1:
        return f"store {request.key!r}", partial(lease._set, request)
    return f"store {request.key!r} and {len(batch) - 1} more", partial(_set_all, cluster, batch)


async def _set_all(cluster: "Cluster", batch: list[_Store], deadline: float) -> None:
    """Each value that the batch does not store is sent alone, which also reports its error."""
    sets = [request for _, request in batch]
    request = pb.BatchRequest(operations=[pb.BatchOperation(set=one) for one in sets])
    try:
        results = (await cluster.calls.call("Batch", request, deadline)).results
        cluster.breaker.replied(sets[0].keyspace, sets[0].key)
        batch = [
            store
            for store, result in zip(batch, results, strict=True)
            if result.HasField("error") and result.error.reason != "NOT_HELD"
        ]
    except Unavailable:
        raise
    except LarderError as error:
        _log.debug("storing %d values one by one: %s", len(batch), error)
    finally:
        cluster.wrote(sets[0].keyspace, [one.key for one in sets])
    for store in batch:
        await cluster.background.attempt(*_storing(cluster, [store]))
