"""The rows that the test treats differently, each with its reason."""

from dataclasses import dataclass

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
    "grpc.keepalive": "needs the fencing token of a held lock",
    "grpc.unlock": "needs the fencing token of a held lock",
    "lua.table.setn": "always raises an error",
    "lua.error": "always raises an error",
    "lua.redis.library": "only works in the code that the server wraps around a library",
}


@dataclass(frozen=True)
class HigherBar:
    """A higher bar on time for some cases, such as one large atomic write."""

    #: A regular expression that is searched in the case's description.
    cases: str
    #: `GET` or `SMEMBERS`.
    probe: str
    ms: int
    reason: str


HIGHER_BARS: list[HigherBar] = []
