"""`import` does not harm its source, and exits with 0 only if Larder has what the primary has."""

import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.resp import Client, ReplyError
from harness.servers import Redis
from harness.timeouts import eventually
from tools import MIB, Cluster

DAY = 24 * 3600


def info(client: Client, name: str) -> str:
    lines = client.call("INFO").decode().splitlines()
    return next(line.partition(":")[2] for line in lines if line.startswith(f"{name}:"))


def fill(client: Client, command: list, count: int, words) -> None:
    """Repeats a command, each time with the `words` of the next 500 numbers."""
    for first in range(0, count, 500):
        client.call(*command, *(word for n in range(first, first + 500) for word in words(n)))


@contextmanager
def writing(redis: Redis, commands) -> Iterator[None]:
    """Another client sends `commands(number)` again and again."""
    stop, client = threading.Event(), redis.connect()

    def write() -> None:
        for number in range(10**7):
            if stop.is_set():
                return
            client.pipeline(commands(number))

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def nearly_full(binary: str, home: Path, server: str) -> None:
    """Each value is larger than the source's free memory. Then the source is above its limit."""
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        client, long = redis.connect(), "x" * 1000
        client.pipeline([["SET", f"session:{n}", long, "EX", DAY] for n in range(2000)])
        fill(client, ["RPUSH", "list"], 4000, lambda n: [f"{n}{long}"])
        fill(client, ["SADD", "set"], 4000, lambda n: [f"{n}{long}"])
        fill(client, ["HSET", "hash"], 4000, lambda n: [n, long])
        fill(client, ["ZADD", "zset"], 4000, lambda n: [n, f"{n}{long}"])
        client.pipeline([["XADD", "stream", f"1-{n + 1}", "f", long] for n in range(4000)])
        client.call("XGROUP", "CREATE", "stream", "workers", 0)
        client.call(
            "XREADGROUP", "GROUP", "workers", "ann", "COUNT", 1500, "STREAMS", "stream", ">"
        )
        client.call("SET", "string", long * 4000, "EX", DAY)
        if redis.knows("HPTTL"):
            client.call("HEXPIRE", "hash", DAY, "FIELDS", 1, 7)
        # The buffer of this connection may still be large.
        client.close()
        client = redis.connect()
        client.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
        client.call("CONFIG", "SET", "maxmemory", int(info(client, "used_memory")) + 2 * MIB)
        for flags in ["--dry-run"], [], ["--verify"]:
            assert target.json("import", redis.url, *flags)["keys"] == 2006
            assert info(client, "evicted_keys") == "0", f"{flags}: the source has evicted keys"
        reads = [["LRANGE", "list", 3990, -1], ["SCARD", "set"], ["HGET", "hash", 3999]]
        reads += [["ZRANGE", "zset", 3990, -1, "WITHSCORES"], ["XRANGE", "stream", "1-3990", "+"]]
        reads += [["XPENDING", "stream", "workers"], ["STRLEN", "string"]]
        assert target.connect().pipeline(reads) == client.pipeline(reads)

        changes = [["LSET", "list", 2000, "new"], ["HSET", "hash", 9, "new"], ["PERSIST", "string"]]
        changes += [["ZINCRBY", "zset", 0.5, f"9{long}"], ["XACK", "stream", "workers", "1-1400"]]
        client.pipeline([*changes, ["EXPIRE", "set", DAY]])
        client.call("CONFIG", "SET", "maxmemory-policy", "noeviction")
        client.call("CONFIG", "SET", "maxmemory", MIB)
        assert isinstance(client.pipeline([["SET", "more", 1]])[0], ReplyError)
        assert target.json("import", redis.url, "--verify", code=3)["different"]["keys"] == 6
        assert target.json("import", redis.url, "--replace")["copied"] == 6
        target.tool("import", redis.url, "--verify")
        if redis.knows("HPTTL"):
            target.write({0: [["HEXPIRE", "hash", DAY + 600, "FIELDS", 1, 7]]})
            assert target.json("import", redis.url, "--verify", code=3)["different"]["keys"] == 1


def large_elements_last(binary: str, home: Path, server: str) -> None:
    """Small elements at the beginning do not earn a long page of the large ones after them."""
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        client, elements = redis.connect(), ["x"] * 600 + ["x" * 100_000] * 100
        client.pipeline([["SET", f"session:{n}", "x" * 1000, "EX", DAY] for n in range(2000)])
        for n, element in enumerate(elements):
            client.pipeline([["RPUSH", "list", element], ["XADD", "stream", "*", "f", element]])
            client.call("ZADD", "zset", n, f"{n}{element}")
        client.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
        client.call("CONFIG", "SET", "maxmemory", int(info(client, "used_memory")) + 2 * MIB)
        with writing(redis, lambda _: [["GET", "session:1"]]):
            assert target.json("import", redis.url)["copied"] == 2003
        assert info(client, "evicted_keys") == "0"


@contextmanager
def following(target: Cluster, url: str, *flags: str) -> Iterator[subprocess.Popen]:
    """An import that has copied all keys. Its messages are in `target.home / "said"`."""
    said = target.home / "said"
    line = target.line("import", "--follow", url, *flags)
    with said.open("wb") as out, subprocess.Popen(line, env=target.env, stderr=out) as process:
        try:
            eventually("the copy", lambda: "Following the source" in said.read_text())
            yield process
        finally:
            process.kill()


def exit_code(target: Cluster, url: str, *flags: str) -> int:
    """That of `--follow`, after its last comparison."""
    with following(target, url, *flags) as process:
        process.send_signal(signal.SIGINT)
        return process.wait(120)


def evicting(binary: str, home: Path, server: str) -> None:
    """The import stops once the source begins to evict, unless a flag says otherwise."""
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        client = redis.connect()
        client.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        for flags, code in ([], 1), (["--let-source-evict", "--delete"], 0):
            client.call("CONFIG", "SET", "maxmemory", 0)
            client.pipeline([["SET", n, "x" * 10_000] for n in range(300)])
            with following(target, redis.url, *flags) as process:
                client.call("CONFIG", "SET", "maxmemory", int(info(client, "used_memory")) - MIB)
                eventually("evictions", lambda: client.call("DBSIZE") < 300)
                client.call("CONFIG", "SET", "maxmemory", 0)
                process.send_signal(signal.SIGINT)
                assert process.wait(120) == code, (target.home / "said").read_text()
            assert ("--let-source-evict" in (target.home / "said").read_text()) == bool(code)


def differences(binary: str, home: Path, server: str) -> None:
    """Neither the key of an earlier run nor a slightly different TTL passes for equal."""
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        redis.write({0: [["SET", "licence", 1, "EX", 365 * DAY]], 1: [["SET", "job", 1]]})
        target.tool("import", "--all", redis.url)
        redis.write({1: [["DEL", "job"]]})
        assert exit_code(target, redis.url, "--all") == 3
        assert "--delete deletes 1 key" in (target.home / "said").read_text()
        assert exit_code(target, redis.url, "--all", "--delete") == 0
        redis.write({0: [["EXPIRE", "licence", 364 * DAY]]})
        target.tool("import", "--verify", redis.url, code=3)


def unnoticed(binary: str, home: Path, server: str) -> None:
    """Writes without notifications, and Larder's own evictions, do not pass for equal either."""
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        redis.write({0: [["SET", n, "x" * 500] for n in range(4000)]})
        # The key exists only within the transaction, so no comparison can see a difference.
        unseen = [["MULTI"], ["SET", "new", 1], ["DEL", "new"], ["EXEC"]]
        with following(target, redis.url) as process:
            redis.write({0: [["CONFIG", "SET", "notify-keyspace-events", ""]]})
            with writing(redis, lambda _: unseen):
                process.send_signal(signal.SIGINT)
                assert process.wait(120) == 3
                assert "was written" in target.tool("import", "--verify", redis.url, code=3).said
        target.tool("import", "--verify", redis.url)
        target.clear()
        target.tool("keyspace", "set", "default", "--policy", "allkeys")
        target.tool("limits", "set", "--max-memory", "1MiB")
        assert exit_code(target, redis.url, "--evict") == 3
        assert "Larder has evicted" in (target.home / "said").read_text()
        # A database that gets its first keys meanwhile is copied after the last comparison.
        target.clear()
        redis.write({0: [["FLUSHALL"], ["SET", "early", 1]]})
        with following(target, redis.url, "--all", "--evict") as process:
            redis.write({5: [["SET", n, "x" * 500] for n in range(4000)]})
            process.send_signal(signal.SIGINT)
            assert process.wait(120) == 3
        assert "Larder has evicted" in (target.home / "said").read_text()


def stale_replica(binary: str, home: Path, server: str) -> None:
    """A replica serves as a source only while it has all writes of its primary."""
    target = Cluster(binary, home / "target")
    host = target.address[0]
    with target, Redis(server, host, home) as primary, Redis(server, host, home) as replica:
        primary.write({0: [["CONFIG", "SET", "repl-diskless-sync-delay", 0], ["SET", "key", 1]]})
        client = replica.connect()
        client.call("REPLICAOF", *primary.address)
        eventually("the replica", lambda: info(client, "master_link_status") == "up")
        assert exit_code(target, replica.url) == 0
        # The replica still thinks that its link is up, but cannot prove that it has all writes.
        primary.write({0: [["CONFIG", "SET", "requirepass", "other"]]})
        assert "does not confirm" in target.tool("import", "--verify", replica.url, code=3).said
        primary.process.kill()
        eventually("the broken link", lambda: info(client, "master_link_status") == "down")
        target.clear()
        assert "cut off from its primary" in target.tool("import", replica.url, code=3).said
        assert target.connect().call("GET", "key") == b"1"
        assert exit_code(target, replica.url) == 3


def changing(binary: str, home: Path, server: str) -> None:
    """A list that rotates while it is read arrives whole or is reported, also without WATCH."""
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        client, count = redis.connect(), 40_000
        fill(client, ["RPUSH", "ring"], count, lambda n: [n])
        for permission in "+watch", "-watch":
            client.call("ACL", "SETUSER", "default", permission)
            with writing(redis, lambda _: [["RPOPLPUSH", "ring", "ring"]]):
                done = target.tool("import", redis.url, "--output", "json", code=None)
            stored = target.connect().call("LRANGE", "ring", 0, -1)
            if done.code == 0:
                assert sorted(map(int, stored)) == list(range(count))
            else:
                assert done.code == 3 and target.connect().call("DBSIZE") == 0, done
                assert done.objects()[0]["changed_while_read"]["examples"] == ["ring"], done
            target.tool("import", redis.url, "--replace")
            assert target.connect().call("LRANGE", "ring", 0, -1) == client.call(
                "LRANGE", "ring", 0, -1
            )
            target.clear()
        if redis.knows("HPTTL"):
            # A field expires every 10 ms, for minutes.
            client.pipeline([["DEL", "ring"], ["ACL", "SETUSER", "default", "+watch"]])
            fill(client, ["HSET", "hash"], count, lambda n: [n, n])
            client.pipeline(
                [["HPEXPIRE", "hash", 10 * n, "FIELDS", 1, n] for n in range(1, 20_000)]
            )

            def is_copied() -> bool:
                """On a busy machine, a write may be later than a short TTL's tolerance."""
                flags = "--replace", "--verify"
                return not any(target.tool("import", redis.url, f, code=None).code for f in flags)

            eventually("an equal hash", is_copied)
            assert client.call("HLEN", "hash") > count - 19_999, "the hash has held still"


def busy(binary: str, home: Path, server: str) -> None:
    """The first copy takes a bounded number of writes, even if all keys change all the time."""
    target, count = Cluster(binary, home / "target"), 10_000
    change_all = [["EVAL", f"for n = 1, {count} do redis.call('INCR', n) end", 0]]
    with target, Redis(server, target.address[0], home) as redis, ExitStack() as until_end:
        unlimited = ["CONFIG", "SET", "client-output-buffer-limit", "pubsub 0 0 0"]
        redis.write({0: [unlimited, *change_all]})
        with writing(redis, lambda _: change_all + [["BLPOP", "pause", 0.01]]):
            process = until_end.enter_context(following(target, redis.url))
        copied = re.search(r"copied (\d+)", (target.home / "said").read_text().replace(",", ""))
        assert copied and int(copied[1]) <= 4 * count, copied
        process.send_signal(signal.SIGINT)
        assert process.wait(120) == 0, (target.home / "said").read_text()
        target.tool("import", "--verify", redis.url)


def huge_collection(binary: str, home: Path, server: str, members: int = 200_000) -> None:
    """No tool needs memory in proportion to a collection."""
    target, lines = Cluster(binary, home / "target"), home / "lines"
    with target, Redis(server, target.address[0], home) as redis:
        client = redis.connect()
        target.tool("keyspace", "set", "default", "--policy", "noeviction")
        fill(client, ["ZADD", "board"], members, lambda n: [n, f"{n:080}"])
        client.call("EXPIRE", "board", DAY)
        runs = {"import": target.tool("import", redis.url), "dump": target.tool("dump")}
        lines.write_bytes(runs["dump"].output)
        runs["dump --redis"] = target.tool("dump", "--redis")
        target.clear()
        runs["load"] = target.tool("load", lines)
        # A line has a TTL and no date, so the key now expires later.
        assert 0 < target.connect().call("TTL", "board") <= DAY
        target.write({0: [["EXPIRE", "board", DAY]]})
        client.call("EXPIRE", "board", DAY)
        runs["verify"] = target.tool("import", "--verify", redis.url)
        client.call("DEL", "board")
        runs["delete"] = target.tool("import", "--delete", redis.url)
        assert target.connect().call("DBSIZE") == 0
        print("    peaks in MiB:", {name: done.peak_bytes // MIB for name, done in runs.items()})


def read_counts(binary: str, home: Path, server: str) -> None:
    """A group has read as many entries in Redis as in Larder."""
    source = Cluster(binary, home / "source")
    with source, Redis(server, source.address[0], home) as redis:
        commands = [["XADD", "s", f"1-{n}", "f", n] for n in range(1, 10)]
        for group, count in ("some", 4), ("all", 9):
            commands += [["XGROUP", "CREATE", "s", group, 0]]
            commands += [["XREADGROUP", "GROUP", group, "c", "COUNT", count, "STREAMS", "s", ">"]]
        source.write({0: [*commands, ["XTRIM", "s", "MAXLEN", 7]]})
        pipe = ["redis-cli", "-u", redis.url, "--pipe"]
        subprocess.run(
            pipe, input=source.tool("dump", "--redis").output, capture_output=True, check=True
        )
        groups = redis.connect().call("XINFO", "GROUPS", "s")
        assert [one[one.index(b"entries-read") + 1] for one in groups] == [9, 4], groups


#: The first ones need the newest server, and the others take any.
WITH_NEWEST = [nearly_full, changing]
WITH_ANY = [
    large_elements_last,
    evicting,
    differences,
    unnoticed,
    stale_replica,
    busy,
    huge_collection,
    read_counts,
]
