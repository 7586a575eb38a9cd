"""A full node stays below its limit while it forwards large replies of another shard."""

from itertools import count
from pathlib import Path

from fixtures import LARGE_VALUE, adding
from full_expire import conclude
from full_node import LIMIT_MIB
from harness.installation import Installation
from harness.resp import Client, ReplyError
from report import Report

ROW = "forwarded-replies"
#: It is on the second shard.
FILLED_DATABASE = "1"
#: The allocator rounds this size up by a quarter.
FILLER = b"f" * 4100
MEMBERS, VALUES = 900_000, 60
STRINGS = [f"string:{number}" for number in range(VALUES)]
#: Reads of elements and of values, and commands that run on the other shard.
READS: list[list] = [
    ["ZRANGE", "members", 0, -1, "WITHSCORES"],
    ["ZRANGE", "members", 0, MEMBERS * 2 // 3, "WITHSCORES"],
    ["LRANGE", "values", 0, -1],
    ["MGET", *STRINGS],
    ["SORT_RO", "values", "BY", "nosort"],
    ["DUMP", "values"],
]


def check(binary: str, home: Path, report: Report) -> None:
    with Installation(binary, home, [1, 1]) as installation:
        owner, full = installation.owner, installation.other
        installation.command(owner, "keyspace", "set", FILLED_DATABASE, "--max-memory", "290MiB")
        writer, client = Client(owner.address()), Client(full.address())
        for command in adding("ZADD", b"members", MEMBERS, lambda n: [n, n]):
            writer.call(*command)
        for key in STRINGS:
            writer.call("RPUSH", "values", LARGE_VALUE)
            writer.call("SET", key, LARGE_VALUE)
        client.call("SELECT", FILLED_DATABASE)
        for first in count(step=1000):
            fill = [["SET", number, FILLER] for number in range(first, first + 1000)]
            if isinstance(client.pipeline(fill)[-1], ReplyError):
                break
        client.call("SELECT", 0)
        peaks = []
        for read in READS:
            full.reset_peak()
            (reply,) = client.pipeline([read])
            assert not isinstance(reply, ReplyError) or "memory" in str(reply), reply
            peaks.append(round(full.peak_mb() * 1e6 / 2**20))
        assert len(client.call("ZRANGE", "members", 1, 100_000)) == 100_000
    conclude(report, ROW, f"forwarded replies take {peaks} MiB", max(peaks) < LIMIT_MIB)
