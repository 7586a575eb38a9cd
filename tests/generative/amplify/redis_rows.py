"""The rows of the command table, as the server describes them, and the words that they may take."""

import re
from collections import defaultdict
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from exceptions import SKIPPED
from fixtures import LARGE_KEY, LIBRARY, SCRIPT, SCRIPT_SHA1
from harness.resp import Client

ROOT = Path(__file__).resolve().parents[3]
Arguments = tuple[bytes, ...]
#: Commands without keys have neither the flag `write` nor `readonly`. In these groups, some write.
WRITING_GROUPS = ("generic", "scripting")


@dataclass(frozen=True)
class Row:
    """A command, or one subcommand."""

    words: Arguments
    #: The least number of arguments after `words`, and whether it may have more.
    least: int
    is_variadic: bool
    writes: bool
    group: str
    #: The keywords in the HELP of a subcommand.
    usage: Arguments = ()

    @property
    def name(self) -> str:
        return b".".join(self.words).decode().lower()


def rows(client: Client) -> list[Row]:
    """All rows. A command has subcommands if its HELP lists some."""
    found = []
    documents = client.call("COMMAND", "DOCS")
    groups = {
        name: fields[fields.index(b"group") + 1].decode()
        for name, fields in zip(documents[::2], documents[1::2], strict=True)
    }
    for name, arity, flags, *_ in sorted(client.call("COMMAND")):
        group, word = groups[name], name.upper()
        writes = b"write" in flags or (b"readonly" not in flags and group in WRITING_GROUPS)
        may_ask = arity in (-1, -2) and name.decode() not in SKIPPED
        subcommands = subcommands_of(client, word) if may_ask else {}
        for subcommand, usage in subcommands.items():
            found.append(Row((word, subcommand), 0, True, writes, group, usage))
        if arity == -1 or not subcommands:
            found.append(Row((word,), abs(arity) - 1, arity < 0, writes, group))
    return found


def subcommands_of(client: Client, name: bytes) -> dict[bytes, Arguments]:
    # On a connection of its own, because the command may change the connection's mode.
    own = Client(client.socket.getpeername())
    (reply,) = own.pipeline([[name, "HELP"]])
    own.close()
    if not isinstance(reply, list) or "Subcommands are" not in str(reply[:1]):
        return {}
    usages = [re.findall(rb"[A-Z][A-Z-]*", line) for line in reply[1:] if line[:1].isupper()]
    return {subcommand: tuple(usage) for subcommand, *usage in usages}


@cache
def sources() -> dict[str, bytes]:
    """The code of the Redis API by module, without its tests."""
    found = defaultdict(bytes)
    for path in sorted((ROOT / "crates/redis/src").rglob("*.rs")):
        found[path.stem] += path.read_bytes().partition(b"#[cfg(test)]")[0]
    return dict(found)


@cache
def keywords(command: bytes) -> list[bytes]:
    """The words in the module that declares a command, and in the modules that it imports."""
    quoted = b'"%s",' % command.lower()
    declaration = re.compile(rb"\(\s*%s\s*-?\d" % quoted)
    own = [code for code in sources().values() if quoted in code and declaration.search(code)]
    imports = b" ".join(
        use for code in own for use in re.findall(rb"^use [^;]*", code, re.MULTILINE)
    )
    imported = [sources().get(name.decode(), b"") for name in re.findall(rb"\w+", imports)]
    # Byte strings are options. Other strings with a hyphen are names of settings.
    found = re.findall(
        rb'\bb"([a-zA-Z][\w-]*)"|"([a-z]+(?:-[a-z]+)+)"',
        b" ".join(own + imported if own else sources().values()),
    )
    return sorted({(option or setting).upper() for option, setting in found})


def special_values(client: Client, payload: bytes) -> dict[bytes, str]:
    """Arguments that no search could guess, each with its name in descriptions."""
    return {
        SCRIPT: "<script>",
        SCRIPT_SHA1: "<sha1>",
        LIBRARY: "<library>",
        payload: "<payload>",
        client.call("FUNCTION", "DUMP"): "<payload>",
        client.call("CLUSTER", "MYID"): "<node>",
    }


def examples(row: Row, words: list[bytes]) -> list[Arguments]:
    """A row's arguments in tests/quick/api/redis, unchanged and with `1` for all but keywords."""
    found = []
    for path in sorted((ROOT / "tests/quick/api/redis").glob("*.txt")):
        for line in path.read_bytes().splitlines():
            head, *tokens = line.split() or [b""]
            name, rest = tokens[: len(row.words)], tokens[len(row.words) :]
            if head == b">" and tuple(word.upper() for word in name) == row.words:
                found.append(tuple(t.upper() if t.upper() in words else b"1" for t in rest))
                found.append(tuple(rest))
    return sorted({one for one in found if LARGE_KEY not in one}, key=lambda a: (len(a), a))
