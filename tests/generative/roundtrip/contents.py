"""All that a client can read of a server, and the differences between two servers."""

import reprlib
from dataclasses import dataclass

from harness.resp import Client, ReplyError

#: Tools carry a TTL, not a date, so a deadline moves by the time between export and import.
TOLERANCE_MS = 120_000
FUNCTIONS = (-1, b"functions")

#: The properties of each key, by its database and name.
Contents = dict[tuple[int, bytes], dict]


@dataclass
class Date:
    """A time in milliseconds, or -1 for none."""

    ms: int

    def __eq__(self, other) -> bool:
        return isinstance(other, Date) and abs(self.ms - other.ms) <= TOLERANCE_MS


def pairs(words: list) -> dict:
    return dict(zip(words[::2], words[1::2], strict=True))


def read_hash(client: Client, key: bytes) -> dict:
    fields = pairs(client.call("HGETALL", key))
    (dates,) = client.pipeline([["HPEXPIRETIME", key, "FIELDS", len(fields), *fields]])
    # Redis 7.0 has no such command.
    dates = [] if isinstance(dates, ReplyError) else zip(fields, dates, strict=True)
    return {"fields": fields, "field deadlines": {name: Date(at) for name, at in dates if at >= 0}}


def read_stream(client: Client, key: bytes) -> dict:
    about = pairs(client.call("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    names = b"length", b"last-generated-id", b"max-deleted-entry-id", b"entries-added"
    found = {name.decode(): about[name] for name in names}
    found["entries"] = client.call("XRANGE", key, "-", "+")
    assert client.call("XREVRANGE", key, "+", "-") == found["entries"][::-1], key
    for group in map(pairs, about[b"groups"]):
        name = group[b"name"]
        found[f"last-delivered-id of {name}"] = group[b"last-delivered-id"]
        # Redis 8.8 gives an entry that was returned with XNACK no consumer, and Larder the one
        # without a name.
        consumers = {pairs(one)[b"name"] for one in group[b"consumers"]}
        found[f"consumers of {name}"] = consumers | {one[1] for one in group[b"pending"]}
        found[f"pending of {name}"] = [
            (entry, consumer, Date(delivered), count)
            for entry, consumer, delivered, count in group[b"pending"]
        ]
    return found


def read_key(client: Client, key: bytes) -> dict:
    kind, deadline = client.pipeline([["TYPE", key], ["PEXPIRETIME", key]])
    found = {"type": kind, "deadline": Date(deadline)}
    match kind:
        case b"string":
            return found | {"value": client.call("GET", key)}
        case b"list":
            return found | {"elements": client.call("LRANGE", key, 0, -1)}
        case b"set":
            return found | {"members": set(client.call("SMEMBERS", key))}
        case b"zset":
            members = pairs(client.call("ZRANGE", key, 0, -1, "WITHSCORES"))
            return found | {"members": [(name, float(score)) for name, score in members.items()]}
        case b"hash":
            return found | read_hash(client, key)
        case b"stream":
            return found | read_stream(client, key)
    return found


def read(client: Client, databases) -> Contents:
    found = {}
    for database in databases:
        client.call("SELECT", database)
        for key in client.call("KEYS", "*"):
            found[database, key] = read_key(client, key)
    libraries = map(pairs, client.call("FUNCTION", "LIST", "WITHCODE"))
    if code := {one[b"library_name"]: one[b"library_code"] for one in libraries}:
        found[FUNCTIONS] = code
    return found


def describe(place: tuple[int, bytes]) -> str:
    return f"{place[0]}/{str(place[1][:50])[2:-1]}"


def differences(expected: Contents, found: Contents) -> list[str]:
    lines = [f"{describe(place)}: missing" for place in expected if place not in found]
    lines += [f"{describe(place)}: unexpected" for place in found if place not in expected]
    for place in sorted(expected.keys() & found.keys()):
        for name in sorted(expected[place].keys() | found[place].keys()):
            before, after = expected[place].get(name), found[place].get(name)
            if before != after:
                change = f"{reprlib.repr(before)} became {reprlib.repr(after)}"
                lines.append(f"{describe(place)}: {name}: {change}")
    return lines
