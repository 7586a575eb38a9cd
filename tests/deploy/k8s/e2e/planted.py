"""Runs the client against a faulty server, to show that its checks can fail.

The server is a real gRPC server with Larder's API and one map. It makes one kind of error at
regular intervals.
"""

import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status
from larder.v1 import cache_pb2, cache_pb2_grpc

from .kube import Failed, converges
from .load import Endpoint, Load
from .watch import Pod

EVERY = 25  # of this many writes one goes wrong


class Store(cache_pb2_grpc.CacheServicer):
    """A map behind the API. `wrong` is the error that it makes."""

    def __init__(self, wrong: str):
        self.wrong, self.lock = wrong, threading.Lock()
        self.values: dict[bytes, tuple[bytes, int]] = {}
        self.before: dict[bytes, tuple[bytes, int]] = {}
        self.writes = self.reads = 0

    def Get(self, request, context):
        with self.lock:
            self.reads += 1
            source = (
                self.before
                if self.wrong == "stale read" and self.reads % EVERY == 0
                else self.values
            )
            value, version = source.get(request.key, (b"", 0))
        return cache_pb2.GetResponse(found=bool(version), value=value, version=version)

    def Set(self, request, context):
        with self.lock:
            self.writes += 1
            now = self.writes % EVERY == 0
            held = self.values.get(request.key, (b"", 0))
            if request.condition.if_version != held[1]:
                refuse(context, grpc.StatusCode.FAILED_PRECONDITION, "NO")
            version = self.writes
            if not (now and self.wrong == "acknowledged but lost"):
                self.before[request.key], self.values[request.key] = held, (request.value, version)
            if now and self.wrong == "applied but reported as not applied":
                refuse(context, grpc.StatusCode.UNAVAILABLE, "NO")
            if now and self.wrong == "":
                # This is correct behaviour: the write was applied, and its outcome is unknown.
                refuse(context, grpc.StatusCode.UNKNOWN, "UNKNOWN")
        return cache_pb2.SetResponse(version=version)


def refuse(context, code: grpc.StatusCode, applied: str) -> None:
    """Ends the call with an error in Larder's format."""
    detail = any_pb2.Any()
    detail.Pack(
        error_details_pb2.ErrorInfo(
            reason="PLANTED", domain="larder", metadata={"applied": applied}
        )
    )
    context.abort_with_status(
        rpc_status.to_status(
            status_pb2.Status(code=code.value[0], message="planted", details=[detail])
        )
    )


class One:
    """The endpoints of a cluster with one pod."""

    def __init__(self, address: str):
        self.pod, self.endpoint = (
            Pod("larder-0", "0", "0", "127.0.0.1", "", False),
            Endpoint(address),
        )

    def all(self):
        return [(self.pod, self.endpoint)]

    def of(self, _pod):
        return self.endpoint

    def pick(self, _turn):
        return self.endpoint

    pinned = pick


def found(wrong: str) -> list[str]:
    """The errors that the client reports. It stops at the first one, or after some hundred writes
    to a correct server.
    """
    server, store = grpc.server(ThreadPoolExecutor(16)), Store(wrong)
    cache_pb2_grpc.add_CacheServicer_to_server(store, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    load = Load(One(f"127.0.0.1:{port}"), "planted")
    try:
        load.resume()
        converges(
            f"the error `{wrong}` to be found" if wrong else "writes",
            lambda: load.ledger.violations or not wrong and load.ledger.count >= 8 * EVERY,
            30,
            every=0.02,
        )
        load.pause()
        load.verify()
        return []
    except Failed as told:
        return [str(told)]
    finally:
        load.stop()
        server.stop(None)


def main() -> int:
    """Runs all checks, and returns the number of failures."""
    expected = {
        "acknowledged but lost": "went back|not at version",
        "stale read": "went back",
        "applied but reported as not applied": "reported as not applied",
        "": None,
    }
    failed = 0
    for wrong, says in expected.items():
        told = found(wrong)
        ok = (
            not told
            if says is None
            else any(word in line for line in told for word in says.split("|"))
        )
        failed += not ok
        name = (
            "client_finds_" + wrong.replace(",", "").replace(" ", "_")
            if wrong
            else "client_accepts_a_correct_server"
        )
        print(f"test k8s::planted::{name} ... {'ok' if ok else f'FAILED: {told}'}", flush=True)
    print(
        f"\ntest result: {'FAILED' if failed else 'ok'}. "
        f"{len(expected) - failed} passed; {failed} failed; 0 ignored"
    )
    return failed
