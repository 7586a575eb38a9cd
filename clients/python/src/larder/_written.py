"""The keys that a request writes."""

from typing import Any

from .v1 import cache_pb2 as pb


def written_keys(request: Any) -> tuple[str, list[bytes]]:
    """The keyspace, and the keys or the name of a lock."""
    if isinstance(request, pb.BatchRequest):
        parts = [written_keys(_inner(operation)) for operation in request.operations]
        return parts[0][0], [key for _, keys in parts for key in keys]
    if isinstance(request, pb.TxnRequest):
        parts = [written_keys(_inner(one)) for one in (*request.then, *request.otherwise)]
        return request.keyspace, [key for _, keys in parts for key in keys]
    if isinstance(request, pb.GetRequest | pb.LookRequest):
        return request.keyspace, []
    keys = (getattr(request, field, None) for field in ("key", "name", "from", "to"))
    return request.keyspace, [key for key in keys if key]


def _inner(operation: pb.BatchOperation) -> Any:
    return getattr(operation, operation.WhichOneof("operation"))
