"""The routes out of Larder and back in. Each returns what has gone wrong."""

import itertools
import json
import socket
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from contents import FUNCTIONS, Contents, describe, differences, read
from harness.resp import ReplyError
from harness.servers import DATABASES, SPARE, Larder, Redis, Server
from harness.shards import slot_of

#: A command may have so many bytes, and a transaction about as many on a node of 512 MiB. RESTORE,
#: MOVE and COPY with DB refuse a larger value.
COMMAND_BYTES = 4 * 1024 * 1024
#: The releases of Redis disagree on the encoding of a listpack element of this length, so Larder
#: writes a payload that they all refuse.
AMBIGUOUS_BYTES = 16378
#: A database and a key on each shard of the ordinary source, and of the spread one.
FILLERS, SPREAD_FILLERS = [(0, "filler"), (1, "filler")], [(0, "b"), (0, "foo"), (0, "c")]


@dataclass
class Setting:
    """`source` has what `commands` build, which is `expected`. `target` is empty."""

    source: Larder
    target: Larder
    commands: dict[int, list]
    expected: Contents
    home: Path


def contents(server: Server, databases=DATABASES) -> Contents:
    client = server.connect()
    try:
        return read(client, databases)
    finally:
        client.close()


def keyspace(database: int) -> str:
    return str(database or "default")


def keys_of(expected: Contents) -> Contents:
    return {place: value for place, value in expected.items() if place != FUNCTIONS}


def exceeds_command(value: dict) -> bool:
    return sum(map(len, value.get("elements", []))) > COMMAND_BYTES


def backup_and_restore(setting: Setting) -> list[str]:
    file = setting.home / "larder.backup"
    file.unlink(missing_ok=True)
    setting.source.tool("backup", file)
    # In an empty cluster, the restore would spread what was spread.
    if setting.source.is_spread:
        setting.target.write({SPARE: [["SET", "other", "key"]]})
    setting.target.tool("restore", file, "--restart")
    return differences(setting.expected, contents(setting.target))


def dump_and_load(setting: Setting) -> list[str]:
    for name in map(keyspace, DATABASES):
        lines = setting.source.tool("dump", "--keyspace", name)
        setting.target.tool("load", "-", "--keyspace", name, stdin=lines)
    return differences(keys_of(setting.expected), contents(setting.target))


def by_payloads(source: Server, target: Server, expected: Contents) -> list[str]:
    """Copies each key with DUMP and RESTORE."""
    reader, writer, arrived, faults = source.connect(), target.connect(), {}, []
    for place, value in keys_of(expected).items():
        database, key = place
        reader.call("SELECT", database)
        writer.call("SELECT", database)
        payload, deadline = reader.call("DUMP", key), max(value["deadline"].ms, 0)
        if isinstance(target, Larder) and exceeds_command(value):
            continue
        (reply,) = writer.pipeline([["RESTORE", key, deadline, payload, "ABSTTL"]])
        if not isinstance(reply, ReplyError):
            arrived[place] = value
        elif not (isinstance(target, Redis) and may_refuse(target, value)):
            faults.append(f"{describe(place)}: RESTORE: {reply}")
    return faults + differences(arrived, contents(target))


def may_refuse(redis: Redis, value: dict) -> bool:
    """Whether no payload of this value suits all servers."""
    words = (word for _, fields in value.get("entries", []) for word in fields)
    if any(len(word) == AMBIGUOUS_BYTES for word in words):
        return True
    # Valkey has a format of its own for these.
    is_valkey = redis.knows("DELIFEQ")
    return bool(value.get("field deadlines")) and (is_valkey or not redis.knows("HEXPIRE"))


def dump_and_restore(setting: Setting) -> list[str]:
    return by_payloads(setting.source, setting.target, setting.expected)


@cache
def keys_by_slot() -> dict[int, bytes]:
    found, names = {}, (b"copy:%d" % number for number in itertools.count())
    while len(found) < 16384:
        name = next(names)
        found[slot_of(name)] = name
    return found


def copy_and_move(setting: Setting) -> list[str]:
    """Copies each key of database 0 to another shard, and moves it back."""
    setting.target.write({0: setting.commands[0]})
    expected = contents(setting.target, [0])
    client, faults = setting.target.connect(), []
    for place, value in keys_of(expected).items():
        key = place[1]
        if exceeds_command(value):
            # Whether it is refused or not, the key must be in exactly one database.
            client.pipeline([["SELECT", 0], ["MOVE", key, SPARE], ["SELECT", SPARE]])
            client.pipeline([["MOVE", key, 0]])
            continue
        copy = keys_by_slot()[slot_of(key)]
        commands = [["SELECT", 0], ["COPY", key, copy], ["COPY", copy, key, "DB", SPARE]]
        commands += [["DEL", key, copy], ["SELECT", SPARE], ["MOVE", key, 0]]
        if (replies := client.pipeline(commands)) != [b"OK", 1, 1, 2, b"OK", 1]:
            faults.append(f"{describe(place)}: {replies}")
    return faults + differences(expected, contents(setting.target, [0, SPARE]))


def between_shards(setting: Setting) -> list[str]:
    """The keyspace `default` cannot move, so another one gets its keys."""
    setting.target.write({SPARE: setting.commands[0]})
    expected, faults = contents(setting.target, [SPARE]), []
    for shard in "0", "1":
        setting.target.tool("keyspace", "move", keyspace(SPARE), "--shard", shard)
        faults += differences(expected, contents(setting.target, [SPARE]))
    return faults


def gather_and_spread(setting: Setting) -> list[str]:
    """All partitions of the source move to its last shard, and apart again."""
    source = setting.source
    source.tool("keyspace", "move", keyspace(0), "--shard", str(len(source.nodes) - 1))
    faults = differences(setting.expected, contents(source))
    if source.owners() != 1:
        faults.append("several shards have slots of the gathered keyspace")
    source.spread()
    return faults + differences(setting.expected, contents(source))


def snapshot_and_restart(setting: Setting) -> list[str]:
    source = setting.source
    # These writes cause a snapshot that has all keys.
    for database, key in SPREAD_FILLERS if source.is_spread else FILLERS:
        source.write({database: [["SET", key, b"x" * 1_000_000], ["DEL", key]] * 24})
    source.kill_and_restart()
    for node in source.nodes:
        assert list(node.data.glob("**/*.snap*")), f"{node.name} has no snapshot"
    return differences(setting.expected, contents(source))


def readable_by(redis: Redis, expected: Contents) -> Contents:
    if redis.knows("HEXPIRE"):
        return expected
    lacking = {"field deadlines": {}}
    return {at: one | lacking if "fields" in one else one for at, one in expected.items()}


def export_and_import(setting: Setting, redis: Redis) -> list[str]:
    """The way to Redis and back that the manual describes."""
    commands = setting.source.tool("dump", "--redis", "--all")
    with socket.create_connection(redis.address, timeout=60) as pipe:
        pipe.sendall(commands + b"QUIT\r\n")
        errors = {line for line in pipe.makefile("rb") if line.startswith(b"-")}
    faults = [f"the server replied {line}" for line in errors if b"'HPEXPIRE'" not in line]
    expected = readable_by(redis, setting.expected)
    faults += differences(expected, contents(redis))
    setting.source.tool("import", "--all", "--verify", "--prefix", "stream", redis.url)
    said = json.loads(setting.target.tool("import", "--dry-run", redis.url, "--output", "json"))
    if [one["database"] for one in said["left_out"]["databases"]] != list(DATABASES[1:]):
        faults.append(f"import does not name the other databases: {said}")
    if said["left_out"]["libraries"] != len(expected[FUNCTIONS]):
        faults.append(f"import does not name the functions: {said}")
    setting.target.tool("import", "--all", redis.url)
    setting.target.tool("import", "--all", "--verify", redis.url)
    functions = redis.connect().call("FUNCTION", "DUMP")
    setting.target.write({0: [["FUNCTION", "RESTORE", functions]]})
    faults += differences(expected, contents(setting.target))
    redis.write({DATABASES[-1]: [["FLUSHDB"]]})
    setting.target.tool("import", "--all", "--delete", redis.url)
    if keys_of(contents(setting.target, DATABASES[-1:])):
        faults.append("import --all --delete has left the keys of an empty database")
    if redis.knows("HPTTL"):
        redis.write({0: [["ACL", "SETUSER", "default", "-hpttl"]]})
        with suppress(AssertionError):
            setting.target.tool("import", redis.url)
            faults.append("import succeeds although it may not read the TTLs of fields")
    return faults


def payloads_to(setting: Setting, redis: Redis) -> list[str]:
    return by_payloads(setting.source, redis, setting.expected)


def payloads_from(setting: Setting, redis: Redis) -> list[str]:
    """The server builds the values itself, so the payloads have its own encodings."""
    redis.write(setting.commands, unknown=() if redis.knows("HEXPIRE") else ("HPEXPIREAT",))
    if redis.knows("XNACK"):
        key = "stream:returned-jobs"
        jobs = [["XADD", key, f"{n}-0", "f", "v"] for n in (1, 2, 3)]
        jobs += [["XGROUP", "CREATE", key, "g", "0"]]
        jobs += [["XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">"]]
        redis.write({0: [*jobs, ["XNACK", key, "g", "FAIL", "IDS", 2, "3-0", "1-0"]]})
    return by_payloads(redis, setting.target, contents(redis))


WITHIN_LARDER = [
    backup_and_restore,
    dump_and_load,
    dump_and_restore,
    copy_and_move,
    between_shards,
    snapshot_and_restart,
]
WITH_REDIS = [export_and_import, payloads_to, payloads_from]
#: The routes of spread keyspaces, by whether the source and the target are spread.
TRANSFERS = [backup_and_restore, dump_and_load]
WITH_SPREAD = {
    (True, False): TRANSFERS,
    (False, True): TRANSFERS,
    (True, True): [
        *TRANSFERS,
        *WITH_REDIS,
        dump_and_restore,
        copy_and_move,
        gather_and_spread,
        snapshot_and_restart,
    ],
}
