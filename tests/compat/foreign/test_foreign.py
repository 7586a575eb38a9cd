"""Larder through Python's grpcio with generated code, and with a data set.

The data set is a generated list of packages, with one key per package. The test writes it through
one node, and kills the leader once a third is acknowledged and writes are in flight.
Another node must return every acknowledged value byte for byte.
"""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from google.rpc import error_details_pb2, status_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from larder.v1 import (
    cache_pb2,
    cache_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    keyspace_pb2,
    keyspace_pb2_grpc,
)

import pytest
from harness.fixtures import with_generated_stubs
from harness.nodes import Nodes
from harness.timeouts import converges, eventually

pytestmark = pytest.mark.lane("foreign", command=with_generated_stubs)

DEADLINE = 5  # seconds for a call
WRITERS = 16  # writes in flight
MAX_TTL_MS = 3_162_240_000_000  # `ttl_ms` in docs/limits.md
PACKAGES = 1000


class Client:
    """A channel to one node."""

    def __init__(self, nodes: Nodes, ordinal: int):
        # Separate connections, so that a dead node does not delay the next client.
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 500)]
        self.channel = grpc.insecure_channel(nodes.endpoint(ordinal), options)
        self.cache = cache_pb2_grpc.CacheStub(self.channel)
        self.cluster = cluster_pb2_grpc.ClusterStub(self.channel)
        self.keyspaces = keyspace_pb2_grpc.KeyspacesStub(self.channel)

    def set(self, key: bytes, value: bytes, **more):
        return self.cache.Set(cache_pb2.SetRequest(key=key, value=value, **more), timeout=DEADLINE)

    def get(self, key: bytes, **more):
        return self.cache.Get(cache_pb2.GetRequest(key=key, **more), timeout=DEADLINE)


def error_info(error: grpc.RpcError) -> error_details_pb2.ErrorInfo | None:
    """The ErrorInfo of an error that Larder returned, or None for an error of the transport."""
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            for detail in status_pb2.Status.FromString(value).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info):
                    return info
    return None


def leader_of(nodes: Nodes) -> int:
    """The ordinal of the running leader, once all running nodes agree on it."""
    clients = [Client(nodes, ordinal) for ordinal in nodes.processes]

    def agreed():
        known = {
            c.cluster.Status(cluster_pb2.StatusRequest(), timeout=DEADLINE).leader.name
            for c in clients
        }
        ordinal = known.pop()
        return (ordinal,) if not known and ordinal and int(ordinal) in nodes.processes else None

    return int(eventually("a leader", agreed)[0])


def packages() -> dict[bytes, bytes]:
    """The text of each package by its name: UTF-8 of 300 bytes to 20 kB, the same in every run."""
    rng = random.Random(0)
    found = {}
    for number in range(PACKAGES):
        name = f"package-{number}"
        length = min(int(300 * rng.paretovariate(1.2)), 15_000)
        description = "".join(rng.choices("abcdefghijklmnopqrstuvwxyzé→   \n", k=length))
        found[f"packages/{name}".encode()] = f"Name: {name}\nDescription: {description}".encode()
    return found


class Loader:
    """Writes packages from several threads, retries failures, and records what was acknowledged."""

    def __init__(self, nodes: Nodes, ordinal: int, data: dict[bytes, bytes], at: int, then):
        self.nodes, self.data, self.at, self.then = nodes, data, at, then
        self.clients = [Client(nodes, (ordinal + i) % 3) for i in range(3)]
        self.lock = threading.Lock()
        self.acknowledged: set[bytes] = set()
        self.safe = self.unknown = self.in_flight = 0

    def run(self) -> None:
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(self.load, self.data))

    def load(self, key: bytes) -> None:
        end, use = time.monotonic() + 30, 0
        while True:
            try:
                with self.lock:
                    self.in_flight += 1
                self.clients[use].set(key, self.data[key])
            except grpc.RpcError as error:
                info = error_info(error)
                with self.lock:
                    self.in_flight -= 1
                    # The same value is written again in both cases: it was not applied, or writing
                    # it twice is harmless.
                    if info and info.metadata["applied"] == "NO":
                        self.safe += 1
                    else:
                        self.unknown += 1
                assert time.monotonic() < end, f"{key} was not written within 30 s: {error}"
                # Starts with the given node, and tries the others after a failure.
                use = (use + 1) % 3
                threading.Event().wait(0.02)
            else:
                break
        with self.lock:
            self.in_flight -= 1
            self.acknowledged.add(key)
            if len(self.acknowledged) == self.at:
                # Every other writer is in a call or waits for this lock.
                self.then(self.in_flight)


def load_with_the_leader_killed(
    nodes: Nodes, data: dict[bytes, bytes], through_leader: bool
) -> None:
    leader = leader_of(nodes)
    via = leader if through_leader else (leader + 1) % 3
    killed = []

    def kill(in_flight: int) -> None:
        assert in_flight > 0, "no write was in flight"
        nodes.kill(leader)
        killed.append(in_flight)

    loader = Loader(nodes, via, data, len(data) // 3, kill)
    loader.run()
    assert killed and len(loader.acknowledged) == len(data)
    reader = ({0, 1, 2} - {leader, via}).pop()
    client = Client(nodes, reader)
    for key in loader.acknowledged:
        answer = client.get(key)
        assert answer.found and answer.value == data[key], f"{key} is not what was acknowledged"
    print(
        f"through node {via}, leader {leader} killed with {killed[0]} writes in flight; "
        f"{loader.safe} safe and {loader.unknown} unknown failures; "
        f"{len(loader.acknowledged)} packages read back through node {reader}"
    )
    nodes.start(leader)
    nodes.wait_ready()


def health_and_reflection(nodes: Nodes) -> None:
    client = Client(nodes, 0)
    health = health_pb2_grpc.HealthStub(client.channel)
    for service in ("", "larder.v1.Cache", "larder.v1.Cluster"):
        answer = health.Check(health_pb2.HealthCheckRequest(service=service), timeout=DEADLINE)
        assert answer.status == health_pb2.HealthCheckResponse.SERVING, (
            f"{service!r} is {answer.status}"
        )
    reflected = ProtoReflectionDescriptorDatabase(client.channel)
    services = set(reflected.get_services())
    assert {"larder.v1.Cache", "larder.v1.Cluster", "grpc.health.v1.Health"} <= services, services
    assert not any("raft" in name for name in services), (
        f"reflection must not show the peer protocol: {services}"
    )
    file = reflected.FindFileContainingSymbol("larder.v1.Cache")
    methods = {method.name for service in file.service for method in service.method}
    assert {"Get", "Set", "Delete", "Increment", "Batch"} <= methods, methods


def errors_carry_details(nodes: Nodes) -> None:
    client = Client(nodes, 1)
    client.set(b"text", b"not a number")
    if_absent = cache_pb2.Condition(if_absent=True)
    nobodys = cache_pb2.Session(session=999, sequence=1, first_unacknowledged=1)
    bad = [
        (grpc.StatusCode.INVALID_ARGUMENT, lambda: client.set(b"", b"value")),
        (grpc.StatusCode.INVALID_ARGUMENT, lambda: client.set(b"k" * 4097, b"value")),
        (grpc.StatusCode.INVALID_ARGUMENT, lambda: client.set(b"key", b"v" * (2**26 + 1))),
        (
            grpc.StatusCode.INVALID_ARGUMENT,
            lambda: client.set(b"never", b"value", ttl_ms=MAX_TTL_MS + 1),
        ),
        (grpc.StatusCode.NOT_FOUND, lambda: client.set(b"never", b"value", keyspace="other")),
        (grpc.StatusCode.ABORTED, lambda: client.set(b"never", b"value", session=nobodys)),
        (
            grpc.StatusCode.FAILED_PRECONDITION,
            lambda: client.set(b"text", b"value", condition=if_absent),
        ),
        (
            grpc.StatusCode.FAILED_PRECONDITION,
            lambda: client.cache.Increment(
                cache_pb2.IncrementRequest(key=b"text", delta=1), timeout=DEADLINE
            ),
        ),
    ]
    for code, call in bad:
        try:
            call()
        except grpc.RpcError as error:
            info = error_info(error)
            assert error.code() == code, f"{error.code()} instead of {code}: {error.details()}"
            assert info and info.domain == "larder" and info.reason, f"no ErrorInfo: {error}"
            assert info.metadata["applied"] == "NO", info
            assert len(error.details()) > 10, "a sentence says what to do"
        else:
            raise AssertionError(f"expected {code}")
    assert not client.get(b"never").found
    assert client.get(b"text").value == b"not a number"


def time_to_live_keyspace_and_session(nodes: Nodes) -> None:
    client, other = Client(nodes, 0), Client(nodes, 2)
    client.set(b"brief", b"value", ttl_ms=200)
    client.set(b"long", b"value", ttl_ms=MAX_TTL_MS)
    converges("the key to be gone at its time", lambda: not other.get(b"brief").found)
    assert 0 < other.get(b"long").ttl_ms <= MAX_TTL_MS

    client.keyspaces.CreateKeyspace(
        keyspace_pb2.CreateKeyspaceRequest(name="web"), timeout=DEADLINE
    )
    other.set(b"key", b"value", keyspace="web")
    assert client.get(b"key", keyspace="web").value == b"value"
    assert not client.get(b"key").found, "each keyspace has its own keys"

    number = client.cache.OpenSession(cache_pb2.OpenSessionRequest(), timeout=DEADLINE).session
    session = cache_pb2.Session(session=number, sequence=1, first_unacknowledged=1)
    request = cache_pb2.IncrementRequest(key=b"count", delta=1, session=session)
    # Sends the same request again through another node, as a client does after a lost answer.
    first, again = (node.cache.Increment(request, timeout=DEADLINE) for node in (client, other))
    assert (first.value, first.version) == (again.value, again.version) and first.value == 1
    assert client.get(b"count").value == b"1"


def requests_may_be_compressed(nodes: Nodes) -> None:
    client, gzip = Client(nodes, 0), {"compression": grpc.Compression.Gzip, "timeout": DEADLINE}
    for size in (3, 64 * 1024, 1024 * 1024):
        request = cache_pb2.SetRequest(key=b"k" * 500, value=b"v" * size)
        client.cache.Set(request, **gzip)
        assert client.get(request.key).value == request.value
        operations = iter([cache_pb2.PipelineRequest(id=1, set=request)])
        assert next(client.cache.Pipeline(operations, **gzip)).HasField("set")
    scan = client.cache.Scan(cache_pb2.ScanRequest(prefix=b"k" * 500), **gzip)
    assert sum(len(chunk.entries) for chunk in scan) == 1
    # The limit counts the decompressed size. The client compresses within the call's deadline, so
    # it needs a longer one.
    huge = cache_pb2.SetRequest(key=b"k", value=bytes(129 * 1024 * 1024))
    gzip["timeout"] = 60
    pipeline = iter([cache_pb2.PipelineRequest(id=1, set=huge)])
    for call in (
        lambda: client.cache.Set(huge, **gzip),
        lambda: list(client.cache.Pipeline(pipeline, **gzip)),
    ):
        try:
            raise AssertionError(call())
        except grpc.RpcError as error:
            assert "limit" in error.details(), error


def headers_name_node_and_revision(nodes: Nodes) -> None:
    first, second = Client(nodes, 0), Client(nodes, 2)
    written = first.set(b"key", b"value")
    read = second.get(b"key")
    assert written.header.node.name == "0" and read.header.node.name == "2"
    assert written.header.cluster_id == read.header.cluster_id and len(read.header.cluster_id) == 32
    assert read.version == written.version == written.header.revision <= read.header.revision


@pytest.mark.parametrize(
    "check",
    [
        health_and_reflection,
        headers_name_node_and_revision,
        requests_may_be_compressed,
        errors_carry_details,
        time_to_live_keyspace_and_session,
    ],
)
def test_foreign(check, started_nodes: Nodes) -> None:
    check(started_nodes)


def test_packages_through_a_follower(started_nodes: Nodes) -> None:
    load_with_the_leader_killed(started_nodes, packages(), False)


def test_packages_through_the_leader(started_nodes: Nodes) -> None:
    load_with_the_leader_killed(started_nodes, packages(), True)
