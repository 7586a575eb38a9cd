"""The port for clients of Redis Cluster: the nodes name the same leader, and send writes there."""

import redis

from harness.nodes import Nodes
from harness.service import leader
from harness.timeouts import converges


def run(nodes: Nodes) -> None:
    ports = {nodes.port(ordinal, 4) for ordinal in nodes.processes}
    clients = [redis.Redis(host=nodes.address, port=port) for port in ports]
    leading = nodes.port(leader(nodes), 4)

    def agree() -> bool:
        """Whether each node names the leader first, then all other living nodes."""
        for client in clients:
            ((first, last, primary, *replicas),) = client.execute_command("CLUSTER SLOTS")
            found = (first, last, primary[1], {port for _, port, *_ in replicas})
            if found != (0, 16383, leading, ports - {leading}):
                raise AssertionError(found)
        return True

    converges("all nodes to name the same leader", agree)
    direct = redis.Redis(host=nodes.address, port=leading)
    for number, client in enumerate(clients):
        assert direct.set("foo", number)
        if client.get_connection_kwargs()["port"] != leading:
            for command in ("SET", "foo", "x"), ("GET", "foo"):
                try:
                    raise AssertionError(client.execute_command(*command))
                except redis.exceptions.MovedError as error:
                    assert (error.slot_id, error.port) == (12182, leading), error
        # A read of a replica sees the last write of another client.
        with client.pipeline(transaction=False) as pipe:
            assert pipe.readonly().get("foo").execute() == [True, str(number).encode()]
    print(f"{len(ports)} nodes agree on their leader")
