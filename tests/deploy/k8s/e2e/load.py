"""The client: writers, readers, and the ledger of acknowledged writes.

Each writer increments its own key, one write at a time. Each write names the version that it
replaces (`if_version`), so a late write of unknown outcome cannot overwrite its successors.

A linearizable read must therefore return at least the highest number that was acknowledged or read
before it began, and at most the highest number attempted. A lower number means a lost write or a
stale read. The ledger keeps every violation until the step ends.

Half of the writers try another node after an error. They tend to gather on one node, and may all
wait for it at once. So each of the others stays with its own pod, and the longest time without an
acknowledged write is a gap of the cluster, not of one node.
"""

import base64
import random
import threading
import time
from dataclasses import dataclass, field

import grpc
from google.rpc import error_details_pb2, status_pb2
from larder.v1 import cache_pb2, cache_pb2_grpc, cluster_pb2, cluster_pb2_grpc

from .kube import Failed, Kube, TimedOut, eventually
from .watch import Direct, Forward, Pod, Watch

WRITERS, READERS = 6, 2
PINNED = 3  # writers that stay with their pod after an error
DEADLINE = 1.0  # seconds for one attempt
AVOID = 2.0  # seconds without asking an endpoint that did not answer


@dataclass(frozen=True)
class Keys:
    """What a client gets from the Secret of the release."""

    authority: bytes
    token: str
    # The name in the nodes' certificate.
    name: str = "larder"

    @classmethod
    def of(cls, kube: Kube, secret: str, name: str = "password") -> "Keys | None":
        """The keys in a Secret, with the token of this name. None if the Secret does not exist."""
        if not kube.exists("secret", secret):
            return None
        data = kube.get("secret", secret)["data"]
        authority, token = (base64.b64decode(data[key]) for key in ("ca.crt", name))
        # The password stays as it is, because a pod that takes it as a variable cannot cut it.
        return cls(authority, token.decode() if name == "password" else token.decode().split()[0])

    def channel(self, address: str, options: list[tuple]) -> grpc.Channel:
        """A channel with TLS that shows the token."""
        credentials = grpc.composite_channel_credentials(
            grpc.ssl_channel_credentials(self.authority), grpc.access_token_call_credentials(self.token)
        )
        # The pods have one certificate, which does not have their addresses.
        options = [*options, ("grpc.ssl_target_name_override", self.name)]
        return grpc.secure_channel(address, credentials, options)


class Endpoint:
    """A channel to one pod."""

    def __init__(self, address: str, keys: Keys | None = None):
        # Separate connections, so that a dead node does not delay the next client.
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 500)]
        self.address = address
        self.channel = (
            keys.channel(address, options) if keys else grpc.insecure_channel(address, options)
        )
        self.cache = cache_pb2_grpc.CacheStub(self.channel)
        self.cluster = cluster_pb2_grpc.ClusterStub(self.channel)
        self.avoid_until = 0.0

    def get(self, key: bytes, deadline: float = DEADLINE) -> cache_pb2.GetResponse:
        """A linearizable read."""
        return self.cache.Get(cache_pb2.GetRequest(key=key), timeout=deadline)

    def set(self, key: bytes, value: bytes, version: int) -> int:
        """Writes a value that replaces `version` (0 for a new key), and returns its version."""
        after = (
            cache_pb2.Condition(if_version=version)
            if version
            else cache_pb2.Condition(if_absent=True)
        )
        return self.cache.Set(
            cache_pb2.SetRequest(key=key, value=value, condition=after), timeout=DEADLINE
        ).version

    def status(self, deadline: float = 2.0) -> cluster_pb2.StatusResponse:
        return self.cluster.Status(cluster_pb2.StatusRequest(), timeout=deadline)

    def members(self, deadline: float = 2.0) -> cluster_pb2.MembersResponse:
        return self.cluster.Members(cluster_pb2.MembersRequest(), timeout=deadline)


class Endpoints:
    """The channels to the running pods."""

    def __init__(self, kube: Kube, watch: Watch, reach: str, secret: str | None):
        self.kube, self.watch, self.reach, self.secret = kube, watch, reach, secret
        # The name of the clients' token in the Secret.
        self.token = "password"
        self.keys: Keys | None = None
        self.way: Direct | Forward | None = None
        self.lock = threading.Lock()
        self.known: dict[str, Endpoint] = {}

    def choose(self) -> None:
        """Chooses how to reach pods: directly if one answers at its address, else through the API
        server.
        """

        def decided():
            pods = self.watch.running()
            if self.reach != "forward" and any(Direct.reaches(pod) for pod in pods):
                return Direct()
            return Forward(self.kube) if pods and self.reach != "direct" else None

        self.way = eventually("a pod that answers on its client port", decided)
        if self.secret:
            self.keys = eventually(
                f"the Secret {self.secret}", lambda: Keys.of(self.kube, self.secret, self.token)
            )

    def of(self, pod: Pod) -> Endpoint | None:
        """The channel to a pod, or None while it cannot be reached."""
        address = self.way.address(pod)
        with self.lock:
            known = self.known.get(pod.uid)
            if address is None or known and known.address == address:
                return known if address else None
            if known:
                known.channel.close()
            self.known[pod.uid] = Endpoint(address, self.keys)
            return self.known[pod.uid]

    def all(self) -> list[tuple[Pod, Endpoint]]:
        """Every running pod with its channel."""
        pods = self.watch.running()
        with self.lock:
            gone = self.known.keys() - {pod.uid for pod in pods}
            for uid in gone:
                self.known.pop(uid).channel.close()
        self.way.forget(gone)
        return [(pod, endpoint) for pod in pods if (endpoint := self.of(pod))]

    def pick(self, turn: int) -> Endpoint | None:
        """The endpoint for this turn. Skips those that recently failed, unless all did."""
        now = time.monotonic()
        found = [endpoint for _, endpoint in self.all()]
        better = [endpoint for endpoint in found if endpoint.avoid_until <= now] or found
        return better[turn % len(better)] if better else None

    def pinned(self, number: int) -> Endpoint | None:
        """The endpoint of a pinned writer, even if it recently failed."""
        found = self.all()
        return found[number % len(found)][1] if found else None

    def stop(self) -> None:
        if self.way:
            self.way.stop()
        with self.lock:
            for endpoint in self.known.values():
                endpoint.channel.close()
            self.known.clear()


def applied(error: grpc.RpcError) -> str:
    """The error's `applied` field: NO, YES or UNKNOWN. Errors that are not Larder's count as
    UNKNOWN.
    """
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            for detail in status_pb2.Status.FromString(value).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info):
                    return info.metadata["applied"]
    return "UNKNOWN"


@dataclass
class Entry:
    """The state of a writer's key."""

    acknowledged: int = 0
    attempted: int = 0
    # The highest number that a finished operation has seen.
    seen: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


class Ledger:
    """What was attempted, acknowledged and read, and all violations."""

    def __init__(self, keys: list[bytes]):
        self.entries = {key: Entry() for key in keys}
        self.violations: list[str] = []
        self.lock = threading.Lock()
        self.last = time.monotonic()
        self.longest = 0.0
        # When the longest gap ended.
        self.longest_end = self.last
        self.count = 0

    def acknowledge(self, key: bytes, number: int) -> None:
        entry = self.entries[key]
        with entry.lock:
            entry.acknowledged = number
            entry.seen = max(entry.seen, number)
        now = time.monotonic()
        with self.lock:
            if now - self.last > self.longest:
                self.longest, self.longest_end = now - self.last, now
            self.last = now
            self.count += 1

    def floor(self, key: bytes) -> int:
        """The lowest number that a read starting now may return."""
        return self.entries[key].seen

    def check(self, key: bytes, floor: int, number: int, where: str) -> None:
        """Checks a linearizable read that returned `number`, with the floor at its start."""
        entry = self.entries[key]
        with entry.lock:
            entry.seen = max(entry.seen, number)
            if number < floor:
                problem = (
                    f"{key.decode()} went back: read {number} through {where} "
                    f"after {floor} was acknowledged or read"
                )
            elif number > entry.attempted:
                problem = (
                    f"{key.decode()} is {number}, read through {where}; "
                    f"the highest number written is {entry.attempted}"
                )
            else:
                return
        self.violate(problem)

    def violate(self, problem: str) -> None:
        with self.lock:
            self.violations.append(problem)

    def begin(self) -> None:
        """Restarts the measurement of the longest gap."""
        with self.lock:
            self.last, self.longest, self.count = time.monotonic(), 0.0, 0

    def gap(self) -> float:
        """The longest time without an acknowledged write since `begin`, up to now."""
        with self.lock:
            return max(self.longest, time.monotonic() - self.last)


class Writer:
    """Writes one key, one write at a time. Each write replaces the version before it."""

    def __init__(self, load: "Load", key: bytes, turn: int):
        self.load, self.key, self.turn = load, key, turn
        self.pin = turn if turn < PINNED else None
        self.entry = load.ledger.entries[key]
        # The key's version: 0 before the first write, None while it is unknown.
        self.version: int | None = 0
        # Whether an earlier attempt of unknown outcome may still be applied. The next success rules
        # that out.
        self.doubt = False

    def step(self) -> float:
        """Does one write, or one read if the version is unknown. Returns the seconds to wait
        afterwards.
        """
        endpoints = self.load.endpoints
        endpoint = endpoints.pick(self.turn) if self.pin is None else endpoints.pinned(self.pin)
        if endpoint is None:
            return 0.1
        if self.version is None:
            found = self.load.look(endpoint, self.key)
            if found is None:
                self.turn += 1
                return self.load.pause_seconds
            self.version = found.version
            return 0.0
        number = self.entry.seen + 1
        with self.entry.lock:
            self.entry.attempted = max(self.entry.attempted, number)
        try:
            self.version = endpoint.set(self.key, str(number).encode(), self.version)
        except ValueError:  # the pod is gone, and its channel was closed
            self.failed("UNKNOWN")
            return 0.0
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
                self.refused(endpoint)
                return 0.0
            endpoint.avoid_until = time.monotonic() + AVOID
            self.failed(applied(error))
            return self.load.pause_seconds
        self.doubt = False
        self.load.ledger.acknowledge(self.key, number)
        return self.load.pause_seconds

    def failed(self, outcome: str) -> None:
        """Moves on to another node. If the outcome is unknown, the next step reads the key."""
        self.turn += 1
        if outcome != "NO":
            self.version, self.doubt = None, True

    def refused(self, endpoint: Endpoint) -> None:
        """Handles a version conflict. Only an earlier write of unknown outcome may cause one."""
        if not self.doubt:
            self.load.ledger.violate(
                f"{self.key.decode()} is not at version {self.version} at {endpoint.address}: an "
                "acknowledged write was lost, or one was applied that was reported as not applied"
            )
        self.version = None


class Load:
    """Writers and readers against the pods of one installation."""

    # Between two requests of a writer or reader. A shorter write gap cannot be seen.
    pause_seconds = 0.02

    def __init__(self, endpoints: Endpoints, tag: str):
        self.endpoints = endpoints
        self.ledger = Ledger([f"e2e/{tag}/{number}".encode() for number in range(WRITERS)])
        self.stopped, self.go = threading.Event(), threading.Event()
        self.idle = [threading.Event() for _ in range(WRITERS)]
        self.threads = [
            threading.Thread(target=self.write, args=(n, key), daemon=True)
            for n, key in enumerate(self.ledger.entries)
        ]
        self.threads += [
            threading.Thread(target=self.read, args=(n,), daemon=True) for n in range(READERS)
        ]
        for thread in self.threads:
            thread.start()

    def resume(self) -> None:
        """Resumes the writers and readers, and restarts the measurement of the gap."""
        self.ledger.begin()
        self.go.set()

    def pause(self) -> None:
        """Pauses the writers. No write is in flight afterwards."""
        self.go.clear()
        for idle in self.idle:
            if not idle.wait(30):
                raise TimedOut("a writer did not come to rest within 30 s")

    def stop(self) -> None:
        self.stopped.set()
        self.go.set()
        for thread in self.threads:
            thread.join()

    def write(self, number: int, key: bytes) -> None:
        """Runs a writer until the load stops."""
        writer = Writer(self, key, number)
        try:
            while not self.stopped.is_set():
                if not self.go.is_set():
                    self.idle[number].set()
                    self.go.wait()
                    self.idle[number].clear()
                    continue
                self.stopped.wait(writer.step())
        except Exception as error:
            self.ledger.violate(f"the writer of {key.decode()} ended: {error!r}")
        self.idle[number].set()

    def look(self, endpoint: Endpoint, key: bytes) -> cache_pb2.GetResponse | None:
        """A linearizable read, checked against the ledger. Returns None without an answer."""
        floor = self.ledger.floor(key)
        try:
            found = endpoint.get(key)
        except (grpc.RpcError, ValueError):
            endpoint.avoid_until = time.monotonic() + AVOID
            return None
        self.ledger.check(key, floor, int(found.value) if found.found else 0, endpoint.address)
        return found

    def read(self, turn: int) -> None:
        """Runs a reader until the load stops."""
        choice = random.Random(turn)
        try:
            while not self.stopped.is_set():
                self.go.wait()
                turn += 1
                endpoint = self.endpoints.pick(turn)
                if endpoint:
                    self.look(endpoint, choice.choice(list(self.ledger.entries)))
                self.stopped.wait(self.pause_seconds)
        except Exception as error:
            self.ledger.violate(f"a reader ended: {error!r}")

    def verify(self) -> None:
        """Reads every key through every running pod, and fails if there were violations."""
        for key in self.ledger.entries:
            for pod, _ in self.endpoints.all():

                def answered(pod=pod):
                    endpoint = self.endpoints.of(pod)
                    return endpoint and self.look(endpoint, key)

                eventually(f"{pod.name} to answer a linearizable read", answered, 20)
        problems = self.ledger.violations
        if problems:
            raise Failed(f"{len(problems)} violations, the first: {problems[0]}")
