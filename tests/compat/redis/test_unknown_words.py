"""No command ignores a word that it does not know: what Redis refuses, Larder refuses."""

from pathlib import Path

import pytest
from harness import tools
from harness.resp import Client, ReplyError
from harness.servers import Larder, Redis
from redis_rows import examples, rows

pytestmark = pytest.mark.lane("redis", "others")

WORD = b"nosuchword"
#: The errors of Redis that are about the words of a command.
REFUSALS = ("syntax", "wrong number", "unknown", "unrecognized", "unsupported", "only support")
LIBRARY = "#!lua name=a\nredis.register_function{function_name='f', callback=function() end, %s}"
OTHERS = [
    ("FUNCTION", "LOAD", LIBRARY % "flags={'no_writes'}"),
    ("FUNCTION", "LOAD", LIBRARY % "flag={'no-writes'}"),
    ("EVAL", "#!lua flags=no_writes\nreturn 1", 0),
]


def reply(address: tuple, command: tuple):
    """The reply on a connection of its own, because a command may change the connection."""
    client = Client(address)
    try:
        return client.pipeline([command])[0]
    finally:
        client.close()


def is_refusal(found) -> bool:
    text = str(found).lower()
    is_known = "unknown command" not in text and "unknown subcommand '" not in text
    return isinstance(found, ReplyError) and is_known and any(word in text for word in REFUSALS)


def compare(larder: tuple, redis: tuple) -> None:
    """Appends a word to each row of the command table, with each of its examples."""
    client = Client(larder)
    commands = list(OTHERS)
    for row in rows(client):
        before = {(b"1",) * count for count in range(row.least + 3)} | {*examples(row, [])}
        commands += [(*row.words, *arguments, WORD) for arguments in sorted(before)]
    client.close()
    refused = [command for command in commands if is_refusal(reply(redis, command))]
    ignored = [one for one in refused if not isinstance(reply(larder, one), ReplyError)]
    assert not ignored, "Larder takes these commands, and Redis refuses them:\n" + "\n".join(
        map(str, ignored)
    )
    assert len(refused) > 500, f"Redis has refused only {len(refused)} commands"
    print(f"Larder and Redis refuse the same {len(refused)} commands with an unknown word")


def test_unknown_words(binary: str, home: Path, redis_server: str) -> None:
    server = tools.optional(tools.newer_redis) or redis_server
    with Larder(binary, home / "nodes") as larder, Redis(server, larder.address[0], home) as redis:
        compare(larder.address, redis.address)
