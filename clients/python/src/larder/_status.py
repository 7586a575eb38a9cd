"""Translates the status of one gRPC call into an error.

Only a Larder node can prove that a write was not applied, with `applied` = NO in its ErrorInfo.
gRPC and proxies report the same codes without that proof, so their errors have an unknown outcome.
"""

from typing import Any

from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from .errors import Applied, Compacted, ConditionFailed, LarderError, LockHeld

# The reason of an error that no Larder node has sent.
BROKEN = "BROKEN"

_CLASSES: dict[str, type[LarderError]] = {
    "COMPACTED": Compacted,
    "CONDITION_FAILED": ConditionFailed,
    "HELD": LockHeld,
}
_PASSING_CODES = {"UNAVAILABLE", "UNKNOWN", "INTERNAL", "CANCELLED", "DEADLINE_EXCEEDED"}


def refusal(message: str, reason: str, code: str, applied: Applied) -> LarderError:
    return _CLASSES.get(reason, LarderError)(message, reason, code, applied)


def broken(message: str) -> LarderError:
    return LarderError(message, BROKEN, "UNAVAILABLE", Applied.UNKNOWN)


def closed() -> LarderError:
    return LarderError("the client is closed; connect again", "CLOSED")


def from_rpc(error: Any, endpoint: str) -> LarderError:
    """The error for a `grpc.RpcError`."""
    code, message = error.code().name, error.details() or ""
    if info := _error_info(error):
        applied = Applied.__members__.get(info.metadata["applied"], Applied.UNKNOWN)
        return refusal(message, info.reason, code, applied)
    # A server without the method has done nothing, and gRPC itself never reports this code.
    if code == "UNIMPLEMENTED":
        message = (
            f"{endpoint} does not have the method ({message or code}), so it may be a node's peer "
            "port or another gRPC server; use the client port of a Larder node (7400 by default)"
        )
        return LarderError(message, BROKEN, code, Applied.NO)
    return LarderError(f"{endpoint}: {message} ({code})", BROKEN, code, Applied.UNKNOWN)


def _error_info(error: Any) -> Any:
    for name, value in error.trailing_metadata() or ():
        if name != "grpc-status-details-bin":
            continue
        info = error_details_pb2.ErrorInfo()
        try:
            if any(detail.Unpack(info) for detail in status_pb2.Status.FromString(value).details):
                return info if info.domain == "larder" else None
        except DecodeError:
            break
    return None


def is_node_failure(error: LarderError) -> bool:
    """Whether another node may succeed."""
    return error.code in _PASSING_CODES


def may_be_of_other_shard(error: LarderError) -> bool:
    """Whether a healthy node replies like this if the shard of the key has no quorum."""
    return error.code in ("UNAVAILABLE", "UNKNOWN") and error.reason not in (BROKEN, "SHUTDOWN")


def is_timeout(error: LarderError) -> bool:
    return error.code == "DEADLINE_EXCEEDED"


def is_busy(error: LarderError) -> bool:
    """Whether a later attempt may succeed. NO_ROOM has the same code, but waiting does not help."""
    return error.reason in ("RESOURCE_EXHAUSTED", "TOO_MANY")
