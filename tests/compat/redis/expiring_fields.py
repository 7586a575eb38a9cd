"""Fields of hashes with a time to live, beside a Redis that has them: 7.4 or later.

Commands reply the same. Such hashes go to Larder and back by DUMP, by an import, by a dump of
commands, and through a file and a backup, and their fields still expire.
"""

import os
import subprocess
from pathlib import Path

import compare
import dumps
from dumps import bulk
from harness.nodes import Nodes
from harness.resp import Connection, request
from harness.timeouts import eventually

PORT = 6381
SECONDS = 5000
# A small hash, and one that Redis stores in another way.
HASHES = {"few": ["a", "b", "c"], "many": [f"field{at}" for at in range(700)]}


def ttls(connection: Connection, key: str) -> dict:
    """The value and the seconds of each field."""
    names = HASHES[key]
    values, times = ["HMGET", key, *names], ["HTTL", key, "FIELDS", len(names), *names]
    values = connection.ask(*values).split(b"\r\n")[2::2]
    return dict(zip(names, zip(values, connection.ask(*times).split(b"\r\n")[1:])))


def check(connection: Connection, how: str) -> None:
    """Whether the fields are there, and the right ones expire."""
    for key, names in HASHES.items():
        for name, (value, ttl) in ttls(connection, key).items():
            assert value == name.encode(), f"{how}: {key} {name} has {value}"
            left = int(ttl[1:])
            wanted = range(SECONDS - 300, SECONDS + 1) if names.index(name) % 2 else [-1]
            assert left in wanted, f"{how}: {key} {name} has {left} seconds left"


def fill(connection: Connection) -> None:
    for key, names in HASHES.items():
        connection.ask("DEL", key)
        connection.ask("HSET", key, *(part for name in names for part in (name, name)))
        connection.ask("HEXPIRE", key, SECONDS, "FIELDS", len(names[1::2]), *names[1::2])


def moves(ours: Connection, theirs: Connection, nodes: Nodes, home: Path) -> None:
    own = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}

    def larder(*arguments: str, stdin: bytes = b"") -> bytes:
        command = [nodes.binary, "--endpoints", nodes.endpoint(0), *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, timeout=100, env=own)
        assert done.returncode == 0, f"{arguments}: {done.stderr}"
        return done.stdout

    fill(theirs)
    check(theirs, "in Redis")
    for key in HASHES:
        assert ours.ask("RESTORE", key, 0, bulk(theirs.ask("DUMP", key)), "REPLACE") == b"+OK\r\n", key
    check(ours, "restored in Larder")
    for key in HASHES:
        assert theirs.ask("RESTORE", key, 0, bulk(ours.ask("DUMP", key)), "REPLACE") == b"+OK\r\n", key
    check(theirs, "restored in Redis")

    ours.ask("FLUSHALL")
    source = f"redis://{nodes.address}:{PORT}"
    larder("import", source)
    check(ours, "imported")
    larder("import", source, "--verify")
    ours.ask("HPERSIST", "few", "FIELDS", 1, "b")
    larder("import", source, "--replace")
    check(ours, "imported again")

    commands = larder("dump", "--redis")
    theirs.ask("FLUSHALL")
    theirs.socket.sendall(commands + request("ECHO", "end"))
    while theirs.reply() != b"$3\r\nend\r\n":
        pass
    check(theirs, "after dump --redis")

    lines, backup = larder("dump"), str(home / "fields.backup")
    larder("backup", backup)
    for how, arguments, stdin in [("load", ["load", "-"], lines), ("restore", ["restore", backup], b"")]:
        ours.ask("FLUSHALL")
        larder(*arguments, stdin=stdin)
        check(ours, f"after {how}")


def run(nodes: Nodes, home: Path, server: str, sequences: int, first_seed: int) -> None:
    address, larder = (nodes.address, PORT), (nodes.address, nodes.port(0, 3))
    process = subprocess.Popen(
        [server, "--bind", address[0], "--port", str(PORT), "--save", "", "--dir", home],
        stdout=subprocess.DEVNULL,
    )
    try:
        eventually("Redis", lambda: Connection(*address).ask("PING") == b"+PONG\r\n")
        compare.run(larder, address, sequences, first_seed, [compare.fields])
        # It packs some values in other ways than Redis 7.0.
        dumps.run(larder, address)
        moves(Connection(*larder), Connection(*address), nodes, home)
    finally:
        process.kill()
        process.wait()
    print("hashes whose fields expire went from Redis to Larder and back in five ways")

