"""What `restore`, `import` and `load` do when memory is short: their own, or the cluster's."""

import random
import signal
import subprocess
from pathlib import Path

from harness.resp import ReplyError
from harness.servers import Redis, Server, run
from harness.timeouts import converges, eventually
from tools import MIB, Cluster, assert_equal


def with_element(kind: str, key: str, element: bytes) -> list:
    return {
        "string": ["SET", key, element],
        "hash": ["HSET", key, "small", "v", "large", element],
        "list": ["RPUSH", key, "small", element, "small"],
        "set": ["SADD", key, "small", element],
        "zset": ["ZADD", key, 1, "small", 2, element],
        "stream": ["XADD", key, "1-*", "f", element],
    }[kind]


KINDS = "string", "hash", "list", "set", "zset", "stream"


def small_keys(count: int) -> list:
    return [["MSET", *(word for n in range(count) for word in (f"key:{n}", "v" * 500))]]


def large_values(binary: str, home: Path, memory_mib: int = 512, strings: int = 10) -> None:
    """Values of nearly `value_bytes` follow each other, and cannot be compressed."""
    file, choose = home / "large.backup", random.Random(0)
    with Cluster(binary, home / "large", memory_mib=memory_mib) as cluster:
        value = choose.randbytes(cluster.value_bytes - MIB // 2)
        kinds = ["string"] * strings + ["hash", "list"]
        for number, kind in enumerate(kinds):
            cluster.write({0: [with_element(kind, f"{kind}:{number}", value)]})
        cluster.tool("backup", file)
        lines = run(cluster.line("dump", "--timeout", "60s"), env=cluster.env)
        # The cache is full.
        cluster.tool("limits", "set", "--max-memory", cluster.keyspaces()["default"]["bytes"])
        assert cluster.json("restore", file)["kept"] == len(kinds)
        cluster.clear()
        assert cluster.json("restore", file)["restored"] == len(kinds)
        cluster.tool("restore", file, "--replace", "--prefix", "string")
        cluster.tool("limits", "set", "--max-memory", 0)
        # As a source, Larder does not return its largest values within a transaction.
        if cluster.value_bytes < 64 * MIB:
            cluster.tool("import", cluster.url, "--keyspace", 1)
        cluster.clear()
        cluster.tool("load", "-", stdin=lines)
        client = cluster.connect()
        assert client.call("DBSIZE") == len(kinds) and client.call("GET", "string:0") == value


def rounding(binary: str, home: Path, server: str) -> None:
    """The allocator's rounding of these values lowers the usable memory while they arrive."""
    file = home / "rounded.backup"
    source, target = (Cluster(binary, home / name, memory_mib=256) for name in ("from", "to"))

    def write(to: Server, first: int, end: int) -> None:
        for start in range(first, end, 100):
            pairs = ((f"{number:06}", b"v" * 8200) for number in range(start, start + 100))
            to.write({0: [["MSET", *(word for pair in pairs for word in pair)]]})

    def is_lowered() -> bool:
        found = source.keyspaces()["default"]
        return found["bytes"] <= found["effective_cap_bytes"] < usable * 0.9

    with source, target, Redis(server, source.address[0], home) as redis:
        usable = source.keyspaces()["default"]["effective_cap_bytes"]
        write(source, 0, 14_000)
        eventually("a lower usable memory", is_lowered)
        keys = source.keyspaces()["default"]["keys"]
        keys -= keys % 100
        write(redis, 0, keys - 300)
        target.tool("import", "--dry-run", redis.url)
        write(redis, keys - 300, keys + 300)
        target.tool("import", "--dry-run", redis.url, code=3)
        keys = source.json("backup", file)["keys"]
        target.tool("restore", file)
        assert target.keyspaces()["default"]["keys"] == keys


def refused_keys(binary: str, home: Path) -> None:
    """Keys that smaller nodes cannot hold are named, and all other keys are written."""
    file, choose = home / "refused.backup", random.Random(0)
    with (
        Cluster(binary, home / "large") as source,
        Cluster(binary, home / "small", memory_mib=128) as target,
    ):
        source.write({0: small_keys(1000)})
        expected = source.keys()
        large = [with_element(kind, f"a-{kind}", choose.randbytes(3 * MIB + 1)) for kind in KINDS]
        # No element is too large, but the list exceeds the max memory.
        large += [["RPUSH", "a-queue", *[b"x" * 10_000] * 100]] * 9
        source.write({0: large})
        names = sorted({command[1] for command in large})
        source.tool("backup", file)
        lines = source.tool("dump").output
        for arguments, code in (["restore", file], 3), (["load", "-"], 1):
            done = target.tool(*arguments, "--output", "json", stdin=lines, code=code)
            assert sorted(one["key"] for one in done.objects()[0]["skipped"]) == names, done
            assert_equal(expected, target.keys(), arguments[0])
            said = target.tool(*arguments, stdin=lines, code=code).said
            assert all(f"skipped {name} " in said for name in names), said
            target.clear()
        for flags in ["--dry-run"], []:
            report = target.json("import", source.url, *flags, code=3)
            assert sum(group["keys"] for group in report["unfit"]) == len(names), report
        assert_equal(expected, target.keys(), "import")


def full_keyspace(binary: str, home: Path) -> None:
    """A full keyspace stops only itself, and the next run writes the keys that it has left out."""
    file, lines = home / "three.backup", home / "lines"
    with Cluster(binary, home / "source") as source:
        source.write({database: small_keys(3000) for database in (0, 1, 2)})
        expected = source.keys()
        source.tool("backup", file)
        lines.write_bytes(source.tool("dump").output)
    for policy in "allkeys", "noeviction":
        with Cluster(binary, home / policy) as target:
            # The keyspace 1 comes before it in the backup, so there is always a checkpoint.
            target.tool("keyspace", "create", 2, "--max-memory", "1MiB", "--policy", policy)
            report, stored = target.json("restore", file, code=1), target.keyspaces()
            assert [stored[name]["keys"] for name in ("1", "default")] == [3000, 3000], stored
            unwritten = 3000 - stored["2"]["keys"]
            assert report["full"] == [{"keyspace": "2", "unwritten": unwritten}], report
            assert stored["2"]["evictions"] == 0 and stored["2"]["bytes"] > MIB - 1000, stored
            target.tool("keyspace", "set", 2, "--max-memory", "2MiB")
            said = target.tool("restore", file).said
            assert "continuing after" in said, said
            assert_equal(expected, target.keys(), policy)

            target.tool("keyspace", "create", 3, "--max-memory", "1MiB", "--policy", "noeviction")
            # If a later batch overtook the first one, the next run would begin at the start.
            said = target.tool("load", lines, "--keyspace", 3, "--in-flight", 1, code=1).said
            assert "is full" in said, said
            target.tool("keyspace", "set", 3, "--max-memory", "2MiB")
            said = target.tool("load", lines, "--keyspace", 3).said
            assert "continuing after" in said, said
            assert target.keyspaces()["3"]["keys"] == 3000


def pending_entries(binary: str, home: Path) -> None:
    """Consumers have taken full keyspaces beyond their max memory. The same settings hold them."""
    file = home / "queues.backup"
    own = "--max-memory", "1MiB", "--policy", "noeviction", "--shard", 0
    #: The streams of each keyspace. Other keys come before and after them in the backup.
    queues = {0: ["jobs"], **{number: [f"jobs:{n}" for n in range(20)] for number in (1, 2)}}
    with Cluster(binary, home / "source", shards=2) as source:
        source.tool("limits", "set", "--max-memory", "6MiB")
        source.tool("keyspace", "set", "default", "--policy", "noeviction")
        for number in 1, 2:
            source.tool("keyspace", "create", number, *own)
        source.tool("keyspace", "spread", 1, "--force")
        source.write({3: small_keys(100)})
        client = source.connect()
        for number, streams in queues.items():
            client.pipeline([["SELECT", number], ["SET", "!", 1], ["SET", "~", 1]])
            client.pipeline([["XGROUP", "CREATE", one, "g", 0, "MKSTREAM"] for one in streams])
            jobs = [["XADD", one, "*", "job", "x" * 900] for one in streams] * (100 // len(streams))
            while not all(isinstance(reply, ReplyError) for reply in client.pipeline(jobs)):
                pass
            read = "XREADGROUP", "GROUP", "g", "c", "COUNT", 100 // len(streams), "STREAMS"
            assert all(client.call(*read, one, ">") for one in streams)
        expected, settings, stored = source.keys(), source.settings(), source.keyspaces()
        assert stored["1"]["bytes"] > 2 * MIB and stored["2"]["bytes"] > MIB, stored
        source.tool("backup", file)
    with Cluster(binary, home / "target", shards=2) as target:
        # Another key gets no share of that allowance, so the first run ends in the middle.
        target.tool("limits", "set", "--max-memory", "6MiB")
        target.tool("keyspace", "create", 2, *own)
        target.write({2: [["SET", "other", "x" * 5000]]})
        target.tool("restore", file, code=1)
        target.write({2: [["DEL", "other"]]})
        assert "continuing after" in target.tool("restore", file).said
        assert target.settings() == settings, target.settings()
        assert_equal(expected, target.keys(), "restored")
        target.tool("set", "another", "key", "--keyspace", 2, code=1)


def full_default_database(binary: str, home: Path) -> None:
    """Under the default policy, consumers have taken jobs beyond the max memory."""
    file = home / "default.backup"
    # The last key of the backup is a stream that needs one request, or one that needs several.
    for entries, length in (100, 900), (36_000, 1):
        with Cluster(binary, home / f"source-{entries}") as source:
            source.tool("limits", "set", "--max-memory", "8MiB")
            client = source.connect()
            client.call("XGROUP", "CREATE", "~", "g", 0, "MKSTREAM")
            for _ in range(entries // 100):
                client.pipeline([["XADD", "~", "*", "f", "x" * length]] * 100)
            for size in 100_000, 1000:
                jobs = [["SET", f"job:{size}:{n}", "x" * size] for n in range(120)]
                assert isinstance(client.pipeline(jobs)[-1], ReplyError)
            assert client.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 100, "STREAMS", "~", ">")
            assert source.keyspaces()["default"]["bytes"] > 8 * MIB
            expected = source.keys()
            source.tool("backup", file)
        with Cluster(binary, home / f"target-{entries}") as target:
            target.tool("restore", file)
            assert_equal(expected, target.keys(), "restored")


def expired_field(binary: str, home: Path) -> None:
    """A field of a hash that needs several requests expires between the backup and the restore."""
    file, count = home / "fields.backup", 5000
    with Cluster(binary, home / "cluster") as cluster:
        for first in range(0, count, 500):
            fields = (word for n in range(first, first + 500) for word in (f"{n:04}", "v" * 1000))
            cluster.write({0: [["HSET", "hash", *fields]]})
        cluster.write({0: [["SET", "later", "v"], ["HEXPIRE", "hash", 3, "FIELDS", 1, "0000"]]})
        cluster.tool("backup", file)
        client = cluster.connect()
        eventually("the end of the field's TTL", lambda: client.call("HLEN", "hash") < count)
        cluster.clear()
        assert cluster.json("restore", file)["restored"] == 2
        converges("the restored fields", lambda: client.call("HLEN", "hash") == count - 1)

        # Only the last field is left.
        names = [f"{n:04}" for n in range(1, count - 1)]
        client.call("HEXPIRE", "hash", 5, "FIELDS", len(names), *names)
        cluster.tool("backup", file)
        eventually("the end of the fields' TTLs", lambda: client.call("HLEN", "hash") == 1)
        cluster.clear()
        assert cluster.json("restore", file)["restored"] == 2
        converges("the last field", lambda: client.call("HKEYS", "hash") == [b"%d" % (count - 1)])


def policies(binary: str, home: Path) -> None:
    """A restore brings `noeviction` back or says that it is missing, and never removes it."""
    files = {policy: home / f"{policy}.backup" for policy in ("allkeys", "noeviction")}
    with Cluster(binary, home / "source") as source:
        source.write({0: small_keys(1), 1: small_keys(1)})
        source.tool("keyspace", "create", "jobs", "--max-memory", "1MiB", "--policy", "noeviction")
        for policy, file in files.items():
            source.tool("keyspace", "set", "default", "--policy", policy)
            source.tool("backup", file)
    with Cluster(binary, home / "target") as target:

        def restore(policy: str, result: str) -> str:
            said = target.tool("restore", files[policy], "--output", "json").said
            assert target.keyspaces()["default"]["policy"] == result, said
            return said

        target.write({0: [["SCRIPT", "LOAD", "return 1"]]})
        assert "redis-scripts is not in the backup" in restore("noeviction", "noeviction")
        target.clear()
        assert "set default --policy allkeys" in restore("allkeys", "noeviction")
        target.tool("keyspace", "set", "default", "--policy", "allkeys")
        target.tool("keyspace", "set", "jobs", "--max-memory", "2MiB", "--policy", "volatile")
        target.tool("limits", "set", "--max-memory", "64MiB")
        said = restore("noeviction", "allkeys")
        assert said.count("set default --policy noeviction") == 1, said
        for part in "set jobs --policy noeviction", "jobs is 2097152 bytes", "total max memory is":
            assert part in said, said


def emptied_keyspace(binary: str, home: Path) -> None:
    """A checkpoint does not outlast the keys that it has passed."""
    file, lines = home / "keys.backup", home / "lines"
    with Cluster(binary, home / "cluster") as cluster:
        cluster.write({1: small_keys(3000), 2: small_keys(3000)})
        expected = cluster.keys()
        cluster.tool("backup", file)
        lines.write_bytes(cluster.tool("dump", "--keyspace", 2).output)
        cluster.clear()
        cluster.tool("keyspace", "create", 2, "--max-memory", "1MiB", "--policy", "noeviction")
        for command in ("restore", file), ("load", lines, "--keyspace", 2, "--in-flight", 1):
            cluster.tool("keyspace", "flush", 2)
            cluster.tool("keyspace", "set", 2, "--max-memory", "1MiB")
            cluster.tool(*command, code=1)
            cluster.tool("keyspace", "flush", 2)
            cluster.tool("keyspace", "set", 2, "--max-memory", "2MiB")
            assert "starting at the beginning" in cluster.tool(*command).said
            assert_equal(expected, cluster.keys(), command[0])


def last_good_backup(binary: str, home: Path) -> None:
    """Neither a damaged backup, nor an empty one, nor one of a few keys displaces it."""
    backups = home / "backups"
    backups.mkdir()

    def back_up(cluster: Cluster, keep: int) -> Path:
        made = Path(cluster.json("backup", backups, "--keep", keep)["file"])
        return made.rename(backups / f"larder-2020-01-{next(days):02}T00-00-00Z.backup")

    days = iter(range(1, 29))
    with Cluster(binary, home / "first") as cluster:
        cluster.write({0: small_keys(3)})
        good, damaged = back_up(cluster, 2), back_up(cluster, 2)
        damaged.write_bytes(damaged.read_bytes()[:-20])
        cluster.clear()
        cluster.write({0: [["SCRIPT", "LOAD", "return 1"]]})
        newest = back_up(cluster, 1)
        assert sorted(backups.iterdir()) == [good, newest]
    for number in range(5):
        with Cluster(binary, home / f"later-{number}") as cluster:
            cluster.write({0: small_keys(1)})
            back_up(cluster, 1)
    assert good.exists() and len(list(backups.iterdir())) == 4


def dropped_database(binary: str, home: Path) -> None:
    """Clients go on writing to a database whose keyspace was dropped. The restore creates it."""
    file = home / "dropped.backup"
    with Cluster(binary, home / "cluster") as cluster:

        def restore(default: str, own: str, keys: int = 1) -> tuple[str, dict]:
            cluster.tool("keyspace", "set", "default", "--policy", default)
            cluster.tool("keyspace", "create", 1, "--max-memory", "1MiB", "--policy", own)
            cluster.write({1: [["SET", "saved", "v"]]})
            cluster.tool("backup", file)
            cluster.tool("keyspace", "drop", 1)
            cluster.write({1: small_keys(keys)})
            said, found = cluster.tool("restore", file).said, cluster.keyspaces()["1"]
            assert found["keys"] == keys + 1 and "set default" not in said, said
            return said, found

        _, found = restore("allkeys", "noeviction")
        assert (found["cap_bytes"], found["policy"]) == (MIB, "noeviction"), found
        cluster.tool("keyspace", "drop", 1)
        said, found = restore("noeviction", "allkeys")
        assert found["policy"] == "noeviction" and "set 1 --policy allkeys" in said, said
        cluster.tool("keyspace", "drop", 1)
        said, _ = restore("allkeys", "noeviction", keys=3000)
        assert f"create 1 --max-memory {MIB} --policy noeviction" in said, said


def directory(binary: str, home: Path) -> None:
    """After a disaster, no Job is left whose log has the name of the last good backup."""
    backups = home / "backups"
    backups.mkdir()
    with Cluster(binary, home / "cluster") as cluster:
        assert "without backups" in cluster.tool("restore", backups, code=1).said
        cluster.write({0: small_keys(3)})
        file = cluster.json("backup", backups)["file"]
        (backups / "notes").write_text("no backup")
        for command in ["restore"], ["backup", "--show"]:
            said = cluster.tool(*command, backups, code=1).said
            assert f"{file}: 3 keys" in said and "notes" not in said, said


def follow(binary: str, home: Path, server: str) -> None:
    """`--all --follow` keeps the databases apart, also with a queue that fits only once."""
    log, file = home / "follow.log", home / "queue.backup"
    target = Cluster(binary, home / "target")
    with target, Redis(server, target.address[0], home) as redis:
        target.tool("keyspace", "create", 1, "--max-memory", "6MiB", "--policy", "noeviction")
        target.tool("keyspace", "create", 2, "--max-memory", "1MiB", "--policy", "noeviction")
        redis.write({database: [["SET", "key", database]] for database in (0, 1, 3)})
        redis.write({1: [["RPUSH", "queue", *[b"x" * 1000] * 3500]], 2: small_keys(3000)})
        said = target.tool("import", f"{redis.url}/3", "--dry-run", "--output", "json").said
        assert "add --keyspace 3" in said, said
        client = target.connect()

        def read(database: int, *command):
            return client.pipeline([["SELECT", database], command])[1]

        line = target.line("import", "--all", "--follow", redis.url)
        with log.open("wb") as out, subprocess.Popen(line, env=target.env, stderr=out) as process:

            def until(what: str, holds) -> None:
                eventually(what, lambda: process.poll() is not None or holds())
                assert process.poll() is None, log.read_text()

            try:
                until("the copy", lambda: "Following the source" in log.read_text())
                redis.write({1: [["LPOP", "queue"]], 3: [["SET", "new", 3]]})
                redis.write({4: [["SET", "key", 4]]})
                until("the queue", lambda: read(1, "LLEN", "queue") == 3499)
                until("database 3", lambda: read(3, "GET", "new") == b"3")
                process.send_signal(signal.SIGINT)
                assert process.wait(120) == 1, log.read_text()
            finally:
                process.kill()
        assert 'the keyspace "2" is full' in log.read_text().splitlines()[-1], log.read_text()
        assert [read(n, "GET", "key") for n in (0, 1, 3, 4)] == [b"0", b"1", b"3", b"4"]

        # The other commands keep a value that they cannot replace.
        target.tool("backup", file)
        read(1, "LPOP", "queue")
        read(1, "SET", "key", "changed")
        restore = "restore", file, "--keyspace", 1
        for command in restore, ("import", f"{redis.url}/1", "--keyspace", 1):
            assert "queue" in target.tool(*command, "--replace", code=3).said
            assert (read(1, "LLEN", "queue"), read(1, "GET", "key")) == (3498, b"1")
            assert read(1, "DBSIZE") == 2


WITHIN_LARDER = [
    large_values,
    refused_keys,
    full_keyspace,
    pending_entries,
    full_default_database,
    expired_field,
    policies,
    emptied_keyspace,
    last_good_backup,
    dropped_database,
    directory,
]
