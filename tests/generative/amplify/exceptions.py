"""The rows that the test treats differently, each with its reason."""

import re

from case import Case

#: Rows that are never sent.
SKIPPED = {
    "quit": "ends the connection",
    "client.kill": "ends the connections of the probes",
    "client.pause": "pauses the probes",
    "flushall": "drops the keys of the probes",
    "grpc.leave": "changes the members",
    "grpc.promotemember": "changes the members",
    "grpc.recover": "changes the members",
    "grpc.retiremember": "changes the members",
    "grpc.transferleader": "changes the leader",
    "grpc.setlimits": "changes the max memory of the fixtures",
    "grpc.dropkeyspace": "drops a keyspace",
}

#: Rows that are sent only where the keyspace is spread, in this order.
ONLY_SPREAD = {
    "cluster.countkeysinslot": "needs the port for Redis Cluster",
    "cluster.getkeysinslot": "needs the port for Redis Cluster",
    "grpc.spreadkeyspace": "spreads database 1, whose moves would count against later cases",
}

#: Rows without an accepted shape. They are amplified all the same, with their shortest shape.
REFUSED = {
    "client.caching": "needs CLIENT TRACKING on its connection",
    "discard": "needs MULTI on its connection",
    "exec": "needs MULTI on its connection; all cases in MULTI use it",
    "function.kill": "always replies with an error",
    "script.kill": "always replies with an error",
    "object.freq": "always replies with an error",
    "object.idletime": "always replies with an error",
    "grpc.closesession": "needs the ID of an open session",
    "grpc.digest": "needs a time ahead of the replicated clock",
    "grpc.keepalive": "needs the fencing token of a held lock",
    "grpc.keepfill": "needs the token of a fill",
    "grpc.unlock": "needs the fencing token of a held lock",
    "lua.table.setn": "always raises an error",
    "lua.error": "always raises an error",
    "lua.redis.library": "only works in the code that the server wraps around a library",
}

#: A write is applied atomically, and all other requests wait for that, as in Redis. It takes 1 to
#: 2 µs for each element, so the first sizes of some cases already pass the usual bars. This bar
#: finds a write whose cost is out of proportion to the elements that it changes.
ATOMIC_WRITE_MS = 750
#: Any gRPC case may change the fixtures. These words show the ones that write keys.
GRPC_WRITES = re.compile(r"\b(delete|edit|increment|set|take|touch):? [{\[]", re.IGNORECASE)


def is_write(case: Case) -> bool:
    return bool(GRPC_WRITES.search(case.text)) if case.row.startswith("grpc.") else case.writes
