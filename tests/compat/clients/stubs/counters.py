"""Increments counters, and never twice, also while nodes fail. README.md lists the commands."""

import os
import sys
from pathlib import Path

import grpc
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status
from larder.v1 import cache_pb2 as pb, cache_pb2_grpc

ENDPOINTS = os.environ.get("LARDER_ENDPOINTS", "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420")
MAX_CALLS = 3
# Deadlines in seconds. A deadline covers all attempts that gRPC makes for one call.
ONE_ATTEMPT, ALL_ATTEMPTS = 10, 30
TRANSIENT = [grpc.StatusCode[name] for name in ("UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED")]


def connect(config_file: str) -> cache_pb2_grpc.CacheStub:
    config = Path(config_file).read_text()
    # The authority is a name for all nodes, because a list of addresses is not a valid one.
    settings = [("grpc.service_config", config), ("grpc.default_authority", "larder")]
    return cache_pb2_grpc.CacheStub(grpc.insecure_channel(f"ipv4:{ENDPOINTS}", settings))


def not_applied(error: grpc.RpcError) -> bool:
    status, info = rpc_status.from_call(error), ErrorInfo()
    found = status is not None and any(detail.Unpack(info) for detail in status.details)
    return found and info.domain == "larder" and info.metadata["applied"] == "NO"


def increment(cache: cache_pb2_grpc.CacheStub, key: bytes) -> tuple[str, int]:
    """Without a session, a write is repeated only if Larder says that it was not applied."""
    for calls in range(1, MAX_CALLS + 1):
        try:
            cache.Increment(pb.IncrementRequest(key=key, delta=1), timeout=ONE_ATTEMPT)
            return "applied", calls
        except grpc.RpcError as error:
            if not not_applied(error):
                return "unknown", calls
            if error.code() not in TRANSIENT:
                break
    return "not-applied", calls


def increment_once(
    cache: cache_pb2_grpc.CacheStub, key: bytes, session: pb.Session
) -> tuple[str, int]:
    """In a session, gRPC repeats a write. If gRPC gives up, the same request can be sent again."""
    request = pb.IncrementRequest(key=key, delta=1, session=session)
    for calls in range(1, MAX_CALLS + 1):
        try:
            cache.Increment(request, timeout=ALL_ATTEMPTS)
            return "applied", calls
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                break
    # The error describes only the last attempt. An earlier one may have been applied.
    return "unknown", calls


def main() -> None:
    cache, retrying = connect("../retry-reads.json"), connect("../retry-all.json")
    session = retrying.OpenSession(pb.OpenSessionRequest(), timeout=ALL_ATTEMPTS).session
    writes = 0
    for line in sys.stdin:
        match line.split():
            case ["get", key]:
                reply = cache.Get(pb.GetRequest(key=key.encode()), timeout=ALL_ATTEMPTS)
                print(key, reply.value.decode() or 0, flush=True)
            case ["incr", key]:
                print(key, *increment(cache, key.encode()), flush=True)
            case ["incr-once", key]:
                writes += 1
                once = pb.Session(session=session, sequence=writes, first_unacknowledged=writes)
                print(key, *increment_once(retrying, key.encode(), once), flush=True)
            case _:
                sys.exit(f"cannot read {line!r}; use `get KEY`, `incr KEY` or `incr-once KEY`")


if __name__ == "__main__":
    main()
