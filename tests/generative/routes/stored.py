"""Reads what a database stores, in a shape that is equal for Larder and Redis."""

from differences import in_pairs
from forms import exchange
from harness.resp import Client

#: Of more keys or fields, an even sample is read.
SAMPLE = 150
READS = {
    b"none": [],
    b"string": ["GET ?"],
    b"list": ["LRANGE ? 0 -1"],
    b"set": ["SMEMBERS ?"],
    b"zset": ["ZRANGE ? 0 -1 WITHSCORES"],
    b"hash": ["HGETALL ?", "HTTL ? FIELDS 3 1 # 10000111"],
    b"stream": ["XRANGE ? - +", "XINFO GROUPS ?"],
}


def sample(keys: list[bytes]) -> list[bytes]:
    if len(keys) <= SAMPLE:
        return keys
    return [*keys[:30], *keys[30 : -1 : len(keys) // SAMPLE], keys[-1]]


def contents(client: Client, keys: list[bytes]) -> dict[bytes, list]:
    """For each existing key: its type, whether it has a TTL, and its value."""
    heads = exchange(client, [[name, key] for key in keys for name in ("TYPE", "PTTL")])
    for head in heads:
        if isinstance(head, Exception):
            raise head
    typed = list(zip(keys, heads[::2], heads[1::2], strict=True))
    reads = [
        [key if word == "?" else word for word in read.split()]
        for key, kind, _ in typed
        for read in READS[kind]
    ]
    replies, found = iter(exchange(client, reads)), {}
    for key, kind, ttl in typed:
        parts = [next(replies) for _ in READS[kind]]
        # The key may have expired between the reads.
        if not parts or ttl != -1 and not client.call("EXISTS", key):
            continue
        for part in parts:
            if isinstance(part, Exception):
                raise part
        found[key] = [kind, "TTL" if ttl >= 0 else "no TTL", value_of(client, key, kind, *parts)]
    return found


def value_of(client: Client, key: bytes, kind: bytes, value: list, more: list = ()) -> object:
    match kind:
        case b"string" if value.startswith(b"HYLL"):
            return client.call("PFCOUNT", key)
        case b"set":
            return sorted(value)
        case b"hash":
            return [sorted(in_pairs(value)), [min(ttl, 0) for ttl in more]]
        case b"stream":
            # The name, the consumers, the pending entries and the last ID of each group.
            return [value, sorted(group[:8] for group in more)]
    return value
