"""The nodes of each place, their max memory, and the routes that they have counted."""

import re
import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from harness.installation import Installation, Node
from harness.relay import Relay
from harness.resp import Client
from harness.timeouts import eventually
from sized_cases import METHODS
from traffic import channel

#: The topology of each place, and the nodes in each shard of a topology.
PLACES = {
    "leader": "cluster",
    "follower": "cluster",
    "started": "cluster",
    "numbered": "single",
    "delayed": "delayed",
    "shard": "shards",
    "spread": "spread",
}
SHARDS = {"cluster": [3], "single": [1], "delayed": [3], "shards": [1, 1], "spread": [1, 1]}
#: The values of LARDER_ROUTES_OFF.
ROUTES_OFF = {"all-routes": "", "no-log": "log", "no-batch": "log,batch"}
DELAY_SECONDS = 0.002
#: The max memory while there is room.
MAX_MEMORY = 96 << 20


class Topology(Installation):
    memory_limit = "256Mi"
    #: A busy machine causes no election, and a restart replays a short log.
    flags = (
        *("--election-timeout-min-ms", "2000", "--election-timeout-max-ms", "2500"),
        *("--snapshot-log-bytes", "32Mi"),
    )

    def __init__(self, binary: str, home: Path, name: str, routes_off: str) -> None:
        super().__init__(binary, home, SHARDS[name])
        self.name, self.is_spread = name, name == "spread"
        self.database = {"single": 3, "spread": 16}.get(name, 0)
        self.routes: Counter[str] = Counter()
        self.relays: dict[Node, Relay] = {}
        self.is_limited = True
        if routes_off:
            self.env["LARDER_ROUTES_OFF"] = routes_off
        for node in self.nodes if name == "delayed" else []:
            # Another address, because the ports of the nodes are still free.
            relay = self.relays[node] = Relay("127.0.0.1", [], lambda _: time.sleep(DELAY_SECONDS))
            relay.host = node.host
            relay.forward_to([node.ports["peer"]])

    def peer_address(self, node: Node) -> str:
        return self.relays[node].endpoint if self.relays else super().peer_address(node)

    def create_keyspaces(self) -> None:
        for node in self.nodes:
            self.await_ready(node)
        if self.is_spread:
            name = str(self.database)
            self.command(self.owner, "keyspace", "create", name, "--max-memory", "8MiB")
            self.command(self.owner, "keyspace", "spread", name, "--force")

    def await_ready(self, node: Node) -> None:
        eventually("a ready node", lambda: Client(node.address()).call("EXISTS", "ready") == 0)

    def connect(self, node: Node) -> Client:
        client = Client(node.address())
        if self.database:
            client.call("SELECT", self.database)
        return client

    def node_at(self, place: str) -> Node:
        return self.owner if place == "leader" else self.other

    def restart(self, node: Node) -> None:
        self.count_routes(node)
        node.process.kill()
        node.process.wait()
        self.spawn(node)
        self.await_ready(node)

    def administer(self, method: str, **fields: object) -> None:
        with channel(self.owner.endpoint()) as on:
            on.unary_unary(METHODS[method].path)(METHODS[method].encode(fields), timeout=30)

    def set_memory(self, max_memory: int, policy: str) -> None:
        if self.is_spread:
            name = str(self.database)
            self.administer("SetKeyspace", name=name, cap_bytes=max_memory, policy=policy)
        else:
            self.administer("SetKeyspace", policy=policy)
            self.administer("SetLimits", cap_bytes=max_memory)

    def make_room(self) -> None:
        if self.is_limited:
            self.set_memory(MAX_MEMORY, "POLICY_ALL_KEYS")
        self.is_limited = False

    def used_bytes(self) -> int:
        """The bytes of the database, as the leader of each shard counts them."""
        total = 0
        for node in self.nodes if self.is_spread else [self.owner]:
            with closing(self.connect(node)) as client:
                info = client.call("INFO", "memory").decode()
            own = f"keyspace_shard{node.shard}:.*?used_memory=" if self.is_spread else ""
            total += int(re.search(rf"{own or 'keyspace_used_memory:'}(\d+)", info)[1])
        return total

    def leave_free(self, client: Client, free: int, evicts: bool) -> None:
        """Lowers the max memory, so that the keys fill the keyspace."""
        self.is_limited, others, used = True, 0, self.used_bytes()
        if not self.is_spread:
            others = MAX_MEMORY - int(client.call("CONFIG", "GET", "maxmemory")[1])
        self.set_memory(others + used + free, "POLICY_ALL_KEYS" if evicts else "POLICY_NO_EVICTION")

    def count_routes(self, node: Node) -> None:
        connection = HTTPConnection(*node.address("http"), timeout=30)
        connection.request("GET", "/metrics")
        page = connection.getresponse().read().decode()
        connection.close()
        for route, count in re.findall(r'larder_redis_routes_total{route="(\w+)"} (\S+)', page):
            self.routes[route] += int(float(count))

    def stop(self) -> None:
        super().stop()
        for relay in self.relays.values():
            relay.close()
