"""Random installations are filled to the last byte, and come back into the same settings."""

import random
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from harness.resp import Client, ReplyError
from harness.timeouts import eventually
from tools import MIB, Cluster, assert_equal

POLICIES = "noeviction", "allkeys", "volatile", "volatile-ttl"
KINDS = "string", "hash", "expiring-hash", "set", "zset", "list", "stream"
#: Elements of a collection, around the most that are packed. Then the bytes of each.
COUNTS, LENGTHS = (1, 3, 20, 100, 128, 129, 500), (1, 4, 16, 17, 127, 128, 1100)
#: The tools write this list in several requests, under a longer name. It is the last key of the
#: backup, so all other keys have their memory by then.
QUEUE, QUEUE_LENGTH = "~", 35_000
#: The first key of each database takes the last free bytes.
FILLER = "!"
DAY_MS = 24 * 3600 * 1000
#: A TTL is rounded to milliseconds at each step.
EARLY_MS = 50


class Plan:
    """The settings and the keys of one seed. Consecutive seeds have every policy and layout."""

    def __init__(self, seed: int):
        self.random = choose = random.Random(seed)
        self.shards, self.is_spread = [(1, False), (2, False), (2, True)][seed % 3]
        numbers = choose.sample(range(1, 16), 4)
        #: These databases have no keyspace of their own.
        self.shared = numbers[:2]
        self.caps = {number: choose.randrange(MIB // 4, MIB) for number in numbers[2:]}
        self.policies = {n: POLICIES[(seed + at + 1) % 4] for at, n in enumerate([0, *self.caps])}
        self.default_bytes = choose.randrange(5 * MIB, 6 * MIB)
        self.count = 0

    def commands(self, kind: str, most_bytes: int) -> Iterator[list]:
        """The commands that write one key."""
        choose = self.random
        self.count += 1
        key = f"{kind}:{self.count}".ljust(choose.choice([0, 0, 40, 300]), "-")
        count, length = choose.choice(COUNTS), choose.choice(LENGTHS)
        length = min(length, max(most_bytes // count, 1))
        names = [f"{number:x}".rjust(length, "x") for number in range(count)]
        match kind:
            case "string":
                yield ["SET", key, choose.randbytes(count * length)]
            case "hash" | "expiring-hash":
                yield ["HSET", key, *(word for name in names for word in (name, name[-3:]))]
            case "set":
                yield ["SADD", key, *names]
            case "zset":
                yield ["ZADD", key, *(word for name in names for word in (choose.random(), name))]
            case "list":
                yield ["RPUSH", key, *names]
            case "stream":
                # Alone, the commands of a consumer group may exceed the max memory.
                yield ["MULTI"]
                yield from (["XADD", key, "1-*", "f", name] for name in names[:5])
                yield ["XGROUP", "CREATE", key, "g", "0"]
                yield ["XREADGROUP", "GROUP", "g", "c", "COUNT", 2, "STREAMS", key, ">"]
                yield ["EXEC"]
        if kind == "expiring-hash":
            yield ["HPEXPIRE", key, DAY_MS, "FIELDS", 1, names[0]]
        if choose.random() < 0.3:
            yield ["PEXPIRE", key, choose.randrange(DAY_MS, 2 * DAY_MS)]

    def build(self, cluster: Cluster) -> None:
        """Fills all keyspaces while they evict nothing, and then gives them their policies."""
        shards = {number: self.random.randrange(self.shards) for number in self.caps}
        total = self.default_bytes + sum(cap for n, cap in self.caps.items() if shards[n] == 0)
        cluster.tool("limits", "set", "--max-memory", total)
        cluster.tool("keyspace", "set", "default", "--policy", "noeviction")
        for number, cap in self.caps.items():
            settings = "--max-memory", cap, "--policy", "noeviction", "--shard", shards[number]
            cluster.tool("keyspace", "create", number, *settings)
        if self.is_spread:
            cluster.tool("keyspace", "spread", "default", "--force")
        client = cluster.connect()
        for start in range(0, QUEUE_LENGTH, 5000):
            client.call("RPUSH", QUEUE, *(f"{n:05}" for n in range(start, start + 5000)))
        for databases in [[0, *self.shared], *([number] for number in self.caps)]:
            self.fill(client, databases)
        for number, policy in self.policies.items():
            cluster.tool("keyspace", "set", number or "default", "--policy", policy)

    def fill(self, client: Client, databases: list[int]) -> None:
        """Writes to databases that share their memory, until not one byte is free."""
        # A large hash may take less memory after a restore, so some seeds have none.
        kinds = self.random.sample(KINDS, self.random.randint(2, len(KINDS)))
        for database in databases:
            client.call("SELECT", database)
            client.call("SET", FILLER, "")
        for most_bytes in self.random.choice([2000, 20_000, 200_000]), 500:
            refused = 0
            while refused < 60:
                commands = [["SELECT", self.random.choice(databases)]]
                for _ in range(20):
                    commands += self.commands(self.random.choice(kinds), most_bytes)
                errors = [one for one in client.pipeline(commands) if isinstance(one, ReplyError)]
                refused += sum(str(error).startswith("OOM") for error in errors)
        client.pipeline([["APPEND", FILLER, "x" * (1 << bits)] for bits in range(19, -1, -1)])


def deadlines(cluster: Cluster, keys: dict) -> dict:
    """When each key expires, and the first field of each hash."""
    client, found = cluster.connect(), {}
    for (keyspace, key), line in keys.items():
        select = ["SELECT", 0 if keyspace == "default" else keyspace]
        if "ttl_ms" in line:
            found[keyspace, key] = client.pipeline([select, ["PEXPIRETIME", key]])[1]
        for name in (field["name"] for field in line.get("hash", []) if "ttl_ms" in field):
            ask = ["HPEXPIRETIME", key, "FIELDS", 1, name]
            found[keyspace, key, name] = client.pipeline([select, ask])[1][0]
    client.close()
    return found


def interrupt(target: Cluster, file: Path, choose: random.Random) -> None:
    """Ends restores early: anywhere, by a signal, and within the last key."""
    whole = file.read_bytes()
    target.tool("restore", "-", stdin=whole[: choose.randrange(len(whole) // 2)], code=1)

    def stored() -> int:
        return sum(one["bytes"] for one in target.keyspaces().values())

    before = stored()
    line = target.line("restore", file)
    with subprocess.Popen(line, env=target.env, stderr=subprocess.DEVNULL) as restore:
        eventually("some keys", lambda: restore.poll() is not None or stored() > before)
        restore.kill()
    target.tool("restore", "-", stdin=whole[:-200], code=1)


def forecasts(source: Cluster, target: Cluster, plan: Plan) -> None:
    """A dry run has the size and the verdict of the import. `target` has the source's settings."""
    target.clear()
    total = target.settings()["max memory"]
    # The metadata of an imported stream may be longer.
    target.tool("limits", "set", "--max-memory", total + 3 * MIB)
    for number, cap in plan.caps.items():
        target.tool("keyspace", "set", number, "--max-memory", cap + MIB // 2)
    dry_run = "import", "--all", "--dry-run", source.url, "--output", "json"
    reports = target.tool(*dry_run).objects()
    target.tool("import", "--all", source.url)
    target.tool("import", "--all", "--verify", source.url)
    stored = target.keyspaces()
    for report in reports:
        real = stored[report["keyspace"]]["bytes"]
        assert abs(report["bytes"] - real) <= real / 10, f"{report['bytes']} bytes for {real}"
    # Each database still fits alone, and all of them do not.
    free = stored["default"]["effective_cap_bytes"] - stored["default"]["bytes"]
    free //= plan.shards if plan.is_spread else 1
    target.clear()
    target.tool("limits", "set", "--max-memory", total + 3 * MIB - free - 1)
    target.tool(*dry_run, code=3)
    # The queue alone may now exceed its limit, which has another exit code.
    assert target.tool("import", "--all", source.url, code=None).code in (1, 3)
    after = target.keyspaces()
    assert not any(one["evictions"] for one in after.values()), after
    assert all(after[str(n)]["keys"] == stored[str(n)]["keys"] for n in plan.caps), after


def round_trip(binary: str, home: Path, seed: int) -> None:
    plan, file = Plan(seed), home / "full.backup"
    with Cluster(binary, home / "source", plan.shards) as source:
        plan.build(source)
        source.tool("backup", file)
        keys, settings = source.keys(), source.settings()
        dates = deadlines(source, keys)

        def check(target: Cluster, when: str, begun: float) -> None:
            late_ms = (time.monotonic() - begun) * 1000
            assert target.settings() == settings, f"{when}: {target.settings()}, not {settings}"
            assert_equal(keys, target.keys(), when)
            for at, date in deadlines(target, keys).items():
                assert -EARLY_MS <= date - dates[at] <= late_ms, f"{when}: {at}: {date - dates[at]}"

        with Cluster(binary, home / "target", plan.shards) as target:
            begun = time.monotonic()
            assert target.json("restore", file)["restored"] == len(keys)
            check(target, "once", begun)
            again = target.tool("restore", file, "--output", "json")
            assert again.objects()[0]["kept"] == len(keys) and not again.said, again
            check(target, "twice", begun)
            forecasts(source, target, plan)
        with Cluster(binary, home / "interrupted", plan.shards) as target:
            begun = time.monotonic()
            interrupt(target, file, plan.random)
            target.tool("restore", file)
            check(target, "interrupted", begun)
