"""Stampede protection: one client loads a missing key, and the others wait for its value."""

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from ._cluster import Cluster
from ._session import CLEANUP_TIMEOUT
from .errors import LarderError
from .operations import Data, encode, value_of
from .v1 import cache_pb2 as pb


async def get_or_load(
    cluster: Cluster, get: pb.GetRequest, store: pb.SetRequest, load: Callable[[], Awaitable[Data]]
) -> bytes:
    """`get` has the fill, and `store` has all but the value and the condition."""
    lease = get.fill.lease_ms / 1000
    while True:
        # The wait outlasts the lease of a client that died while it was loading.
        response = await cluster.waiting.call("Get", get, cluster.deadline() + lease)
        if not response.fill_token:
            return value_of(response) or b""
        begun = monotonic()
        try:
            store.value = value = encode(await load())
            store.condition.fill_token = response.fill_token
            if await _store(cluster, store):
                return value
        except BaseException as error:
            if monotonic() - begun < lease and not isinstance(error, GeneratorExit):
                await _end_lease(cluster, get)
            raise
        # Another load would outlast its lease too. This value is new, only not stored.
        if monotonic() - begun >= lease:
            return value


async def _store(cluster: Cluster, request: pb.SetRequest) -> bool:
    """False if the lease has ended, or a write of the key has made the value stale."""
    try:
        await cluster.write("Set", request)
    except LarderError as error:
        if error.reason != "NOT_HELD":
            raise
        return False
    return True


async def _end_lease(cluster: Cluster, get: pb.GetRequest) -> None:
    """Lets the next client load at once: deleting the missing key ends its lease."""
    request = pb.TxnRequest(
        keyspace=get.keyspace,
        compares=[pb.Compare(key=get.key, exists=False)],
        then=[pb.BatchOperation(delete=pb.DeleteRequest(key=get.key))],
    )
    with suppress(LarderError):
        await cluster.calls.call("Txn", request, monotonic() + CLEANUP_TIMEOUT)


def key_format(template: str, function: Callable[..., Any]) -> Callable[..., str]:
    """A function that formats the template with the arguments of `function`, by their names."""
    signature = inspect.signature(function)

    def key(*args: Any, **kwargs: Any) -> str:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return template.format_map(bound.arguments)

    return key
