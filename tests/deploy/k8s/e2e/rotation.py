"""The tokens and the CA are rotated by the manual, while TLS clients use every pod."""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import product

import grpc
from larder.v1 import cache_pb2

from .drill import block
from .kube import Failed, Violated, converges
from .load import Endpoint, Keys
from .regions import Regions
from .site import say

DEADLINE = 30.0  # seconds for one request
REST = 1.0  # seconds between two requests of a client
PEM_END = "-----END CERTIFICATE-----\n"
Write = Callable[[], object]


@contextmanager
def redis_connection(address: str, keys: Keys) -> Iterator[Write]:
    """Unlike a library, this never reconnects in silence."""
    context = ssl.create_default_context(cadata=keys.authority.decode())
    with (
        socket.create_connection((address, 6379), DEADLINE) as plain,
        context.wrap_socket(plain, server_hostname=keys.name) as connection,
        connection.makefile("rb") as replies,
    ):

        def call(line: str) -> None:
            connection.sendall(f"{line}\r\n".encode())
            if (reply := replies.readline()) != b"+OK\r\n":
                raise Failed(f"{line.split()[0]}: {reply!r}")

        call(f"AUTH {keys.token}")
        yield lambda: call("SET rotation 1")


@contextmanager
def grpc_connection(address: str, keys: Keys) -> Iterator[Write]:
    endpoint = Endpoint(f"{address}:7400", keys)
    with endpoint.channel:
        request = cache_pb2.SetRequest(key=b"rotation", value=b"1")
        yield lambda: endpoint.cache.Set(request, timeout=DEADLINE)


def accepts(address: str, keys: Keys) -> bool:
    try:
        with redis_connection(address, keys) as write:
            write()
    except (Failed, ssl.SSLCertVerificationError):
        return False
    return True


class Clients:
    """For each pod and protocol, two clients that write.

    The eager one connects for each request, with the latest content of the Secret. The late one
    keeps its connection, and gets new credentials only when the manual says so.
    """

    def __init__(self, pods: dict[str, str], keys: Keys):
        self.eager = self.late = keys
        self.served: list[str] = []
        self.errors: list[str] = []
        self.stopped = threading.Event()
        kinds = product(pods.items(), (redis_connection, grpc_connection), (False, True))
        self.threads = [threading.Thread(target=self.work, args=kind) for kind in kinds]
        for thread in self.threads:
            thread.start()

    def work(self, pod: tuple[str, str], connect: Callable, late: bool) -> None:
        name, address = pod
        while not self.stopped.wait(REST):
            keys = self.late if late else self.eager
            try:
                with connect(address, keys) as write:
                    write()
                    self.served.append(name)
                    while late and keys is self.late and not self.stopped.wait(REST):
                        write()
                        self.served.append(name)
            except (Failed, OSError, grpc.RpcError) as error:
                self.errors.append(f"{name}, {connect.__name__}, late={late}: {error!r}")
                say(self.errors[-1])

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()


def rotate(regions: Regions) -> None:
    """Where the manual waits for some minutes, this waits for their purpose."""
    site, standby = regions.first.site, regions.second
    pods = site.pods() | site.pods("replica")
    if standby:
        pods |= {f"{name} of the standby": it for name, it in standby.pods("replica").items()}

    def credentials() -> Keys:
        secret = site.secret()
        return Keys(secret["ca.crt"].encode(), secret["password"])

    def take(step: str) -> Keys:
        site.type(block("security.md", "add-tokens").replace("add-tokens", step))
        converges(f"a node to take {step}", lambda: "rotate" not in site.secret(), 120, 1)
        clients.eager = credentials()
        regions.copy_credentials()
        say(f"{step}, after {len(clients.served)} writes")
        return clients.eager

    def everywhere(what: str, keys: Keys, wanted: bool, seconds: float) -> None:
        def done() -> bool:
            if late := [name for name, it in pods.items() if accepts(it, keys) != wanted]:
                raise Failed(f"not at {late}")
            return True

        converges(what, done, seconds, 2)
        say(what)

    old = credentials()
    clients = Clients(pods, old)
    regions.run.undo.callback(clients.stop)
    clients.late = take("add-ca")
    take("add-tokens")
    token = site.secret()["next-token"].strip()
    everywhere("the new token is accepted", Keys(clients.late.authority, token), True, 180)
    clients.late = take("switch-tokens")
    new = Keys((take("switch-ca").authority.decode().split(PEM_END)[0] + PEM_END).encode(), token)
    if new.authority == old.authority or clients.late.token != token:
        raise Violated("the Secret still has the old CA or token in the first place")
    everywhere("the new CA alone verifies the nodes", new, True, 420)
    if take("revoke") != new:
        raise Violated("the Secret has more than the new CA and token")
    everywhere("the old token is refused", Keys(new.authority, old.token), False, 180)
    everywhere("the old CA verifies no node", Keys(old.authority, token), False, 10)
    clients.stop()
    say(f"{len(clients.served)} writes through {len(pods)} pods, {len(clients.errors)} errors")
    if clients.errors or set(clients.served) != pods.keys():
        raise Violated(f"{len(clients.errors)} requests have failed: {clients.errors[:5]}")
