"""Moves from Redis with `larder import` while programs write, and back again."""

import json
import os
import random
import signal
import subprocess
import threading
import time
from pathlib import Path

import redis
from redis.crc import key_slot

import pytest
from harness.fixtures import new_nodes
from harness.nodes import Nodes
from harness.shards import Shards
from harness.timeouts import converges, eventually
from real_cluster import SLOTS, TLS_OFFSET, RealCluster

pytestmark = pytest.mark.lane("redis", "queues")

KEYS = int(os.environ.get("REDIS_IMPORT_KEYS", "30000"))
CLUSTER_KEYS = KEYS // 10
PASSWORD = "s3cret@/%"
WRITERS = 4


class Source:
    """A Redis server with a password."""

    def __init__(self, address: str, home: Path, port: int = 6380):
        self.address, self.port = address, port
        self.settings = ["--bind", address, "--port", str(port), "--save", "", "--dir", home]
        self.settings += ["--requirepass", PASSWORD, "--notify-keyspace-events", "Kx"]
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(["redis-server", *self.settings], stdout=subprocess.DEVNULL)
        self.client = redis.Redis(host=self.address, port=self.port, password=PASSWORD)
        eventually("Redis", self.client.ping)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    @property
    def url(self) -> str:
        return f"redis://:{PASSWORD}@{self.address}:{self.port}/0"

    def notifies(self) -> str:
        return self.client.config_get("notify-keyspace-events")["notify-keyspace-events"]


class Import:
    """A `larder import` in the background."""

    def __init__(self, nodes: Nodes, *arguments: str):
        command = [nodes.binary, "--endpoints", nodes.endpoint(0), "import", *arguments]
        self.process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        self.lines: list[str] = []
        self.reader = threading.Thread(target=lambda: self.lines.extend(self.process.stderr))
        self.reader.start()

    @property
    def said(self) -> str:
        return "".join(self.lines)

    def until(self, text: str, times: int = 1) -> None:
        converges(f"{text!r}, not {self.said}", lambda: self.said.count(text) >= times, 600)

    def ends(self, code: int) -> str:
        assert self.process.wait(600) == code, self.said
        self.reader.join()
        assert PASSWORD not in self.said, self.said
        return self.said


def larder(nodes: Nodes, *arguments: str, code: int = 0) -> str:
    command = [nodes.binary, "--endpoints", nodes.endpoint(0), *arguments]
    # The command warns of variables that it does not know, such as that of the tests.
    own = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, env=own)
    assert done.returncode == code, f"{arguments}: {done.returncode} {done.stdout} {done.stderr}"
    assert PASSWORD not in done.stdout + done.stderr
    return done.stdout or done.stderr


def fill(client: redis.Redis) -> None:
    """Strings and hashes, of which a third expires."""
    for start in range(0, KEYS, 10_000):
        pipe = client.pipeline(transaction=False)
        for number in range(start, min(start + 10_000, KEYS)):
            expiry = 100_000 if number % 3 == 0 else None
            if number % 10 == 0:
                pipe.hset(f"key:{number}", mapping={"name": number, "\xff": b"\xff\x00"})
                if expiry:
                    pipe.expire(f"key:{number}", expiry)
            else:
                pipe.set(f"key:{number}", f"value {number}", ex=expiry)
        pipe.execute()


def write(client: redis.Redis, seed: int, stop: threading.Event) -> None:
    """Changes random keys in every way, until `stop`."""
    choose = random.Random(seed)
    while not stop.is_set():
        key, other = (f"key:{choose.randrange(KEYS + 1000)}" for _ in range(2))
        pipe = client.pipeline(transaction=False)
        match choose.randrange(10):
            case 0:
                pipe.delete(key)
            case 1:
                pipe.delete(key).hset(key, mapping={"field": choose.random()})
            case 2:
                pipe.expire(key, 50_000)
            case 3:
                pipe.persist(key)
            case 4:
                pipe.rename(key, other)
            case 5:
                pipe.set(key, choose.random(), px=choose.choice([1, 300, 90_000_000]))
            case 6:
                pipe.xadd(f"log:{key}", {"field": choose.random()}, maxlen=3)
            case 7:
                # The value and its time belong together.
                pipe.set("pair", "short", ex=10_000).set("pair", "long")
            case _:
                pipe.set(key, choose.random())
        pipe.execute(raise_on_error=False)  # a missing key cannot be renamed


def content(client: redis.Redis) -> dict:
    """Each key with its value, and whether it expires."""
    found, keys = {}, list(client.scan_iter(count=5000))
    for start in range(0, len(keys), 1000):
        some = keys[start : start + 1000]
        pipe = client.pipeline(transaction=False)
        for key in some:
            pipe.type(key).pttl(key)
        kinds = pipe.execute()
        for key, kind in zip(some, kinds[::2]):
            match kind:
                case b"hash":
                    pipe.hgetall(key)
                case b"stream":
                    pipe.xrange(key)
                case b"list":
                    pipe.lrange(key, 0, -1)
                case b"set":
                    pipe.smembers(key)
                case b"zset":
                    pipe.zrange(key, 0, -1, withscores=True)
                case _:
                    pipe.get(key)
        for key, value, left in zip(some, pipe.execute(), kinds[1::2]):
            if left == -1 or left > 5000:  # others may be gone on one side
                found[key] = (value, left > 0)
    return found


def same(source: Source, nodes: Nodes) -> int:
    """Compares without the help of Larder's command."""
    theirs = content(source.client)
    ours = content(redis.Redis(host=nodes.address, port=nodes.port(0, 3)))
    wrong = [key for key in theirs.keys() | ours.keys() if theirs.get(key) != ours.get(key)]
    assert not wrong, f"{len(wrong)} differ: {[(k, theirs.get(k), ours.get(k)) for k in wrong[:5]]}"
    return len(theirs)


def policies(source: Source, nodes: Nodes) -> None:
    """An import warns if the keyspace evicts keys that the source keeps."""
    for theirs, ours, advice in [
        ("noeviction", "volatile", "noeviction"),
        ("noeviction", "noeviction", None),
        ("allkeys-lru", "allkeys", None),
        ("volatile-lru", "allkeys", "volatile"),
        ("noeviction", "allkeys", "noeviction"),
    ]:
        source.client.config_set("maxmemory-policy", theirs)
        larder(nodes, "keyspace", "set", "default", "--policy", ours)
        for flags in ["--dry-run"], []:
            said = larder(nodes, "import", *flags, source.url)
            assert f"default --policy {advice}" in said if advice else "evict" not in said, said


def look_first(source: Source, nodes: Nodes) -> None:
    """A dry run lists what does not fit, and writes nothing."""
    client = source.client
    client.xadd("log", {"a": 1}, "5-1"), client.xgroup_create("log", "workers", 0)
    client.xadd("log", {"b": 2}, "5-2"), client.xdel("log", "5-2")
    client.xreadgroup("workers", "ann", {"log": ">"}), client.rpush("queue", "b", "a"), client.sadd("tags", "x")
    client.zadd("points", {"ann": 1.5, "bob": float("inf")}), client.set("", "empty")
    client.set("big", b"x" * (64 << 20) + b"x")
    client.set("fits", b"x" * (9 << 20)), client.setrange("huge", 130 << 20, "x")
    client.hset("wide", mapping={number: "" for number in range(10_001)})
    client.hset("heavy", mapping={number: "x" * 200_000 for number in range(100)})
    client.hset("whole", mapping={number: "x" * 90 for number in range(10_000)})
    report = json.loads(larder(nodes, "--output", "json", "import", "--dry-run", source.url, code=3))
    unfit = {(one["reason"], one.get("type")): one["examples"] for one in report["unfit"]}
    assert report["keys"] == 8 and unfit == {
        ("KEY_LENGTH", None): [""],
        ("VALUE_BYTES", None): unfit[("VALUE_BYTES", None)],
    }, report
    assert sorted(unfit[("VALUE_BYTES", None)]) == ["big", "huge"], unfit
    assert larder(nodes, "scan") == "no keys\n"
    # What fits is copied all the same, and an existing key keeps its value.
    larder(nodes, "set", "fits", "mine")
    larder(nodes, "import", source.url, code=3)
    assert larder(nodes, "get", "fits") == "mine\n"
    larder(nodes, "import", "--replace", source.url, code=3)
    assert len(larder(nodes, "get", "fits")) == (9 << 20) + 1
    assert larder(nodes, "get", "queue", "tags", "points") == "b\na\nx\nann: 1.5\nbob: inf\n"
    ours = redis.Redis(host=nodes.address, port=nodes.port(0, 3))
    for one in (client, ours):
        pending = one.xpending_range("log", "workers", "-", "+", 10, "ann")
        assert [(entry["message_id"], entry["times_delivered"]) for entry in pending] == [(b"5-1", 1)]
        # The stream remembers its last entry.
        assert one.xinfo_stream("log")["last-generated-id"] == b"5-2"
    client.flushdb()
    # Nothing is deleted unless the user asks for it.
    larder(nodes, "import", "--replace", source.url)
    assert larder(nodes, "scan", "--keys-only") == "fits\nheavy\nlog\npoints\nqueue\ntags\nwhole\nwide\n"
    larder(nodes, "import", "--delete", source.url)
    assert larder(nodes, "scan") == "no keys\n"


def large(source: Source, nodes: Nodes) -> None:
    """A collection with more elements than a request can have is copied whole."""
    client = source.client
    pipe = client.pipeline(transaction=False)
    for start in range(0, 100_000, 1000):
        some = range(start, start + 1000)
        pipe.zadd("board", {f"player {number}": number for number in some})
        pipe.rpush("backlog", *(f"{number} {'x' * 100}" for number in some))
    pipe.expire("backlog", 100_000).execute()
    larder(nodes, "import", source.url)
    assert same(source, nodes) == 2
    client.zadd("board", {"player 7": -1.5}), client.lpop("backlog"), client.persist("backlog")
    larder(nodes, "import", "--verify", source.url, code=3)
    larder(nodes, "import", "--replace", source.url)
    assert same(source, nodes) == 2
    client.flushdb()
    larder(nodes, "import", "--delete", source.url)
    assert larder(nodes, "scan") == "no keys\n"


def follow(source: Source, nodes: Nodes) -> None:
    """Nothing is missing after a move under writes, with two broken connections."""
    fill(source.client)
    larder(nodes, "set", "other", "stays")  # a key of another program
    stop, begun = threading.Event(), time.monotonic()
    clients = [redis.Redis(host=source.address, port=source.port, password=PASSWORD) for _ in range(WRITERS)]
    writers = [threading.Thread(target=write, args=(client, seed, stop)) for seed, client in enumerate(clients)]
    for writer in writers:
        writer.start()
    try:
        moving = Import(nodes, "--follow", source.url)
        moving.until("Following the source")
        copied = time.monotonic() - begun
        arguments = Path(f"/proc/{moving.process.pid}/cmdline").read_text()
        assert "--follow" in arguments and PASSWORD not in arguments, arguments
        assert set(source.notifies()) == set("KAE"), source.notifies()
        for times, kind in enumerate(["pubsub", "normal"], 2):
            ours = [one["addr"] for one in source.client.client_list(_type=kind) if one["name"] == "larder-import"]
            assert ours
            for address in ours:
                source.client.client_kill(address)
            # These changes are not reported.
            source.client.delete("key:7", "key:8")
            moving.until("Following the source", times)
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    switched = time.monotonic()
    moving.process.send_signal(signal.SIGINT)
    assert "deletes 1 key that only Larder has (other)" in moving.ends(3)
    downtime = time.monotonic() - switched
    assert source.notifies() == "xK", source.notifies()
    assert larder(nodes, "get", "other") == "stays\n"
    larder(nodes, "del", "other")
    count = same(source, nodes)
    assert count > KEYS / 2
    print(f"moved {count} keys under writes: copied in {copied:.1f} s, last comparison {downtime:.1f} s")


def compare(source: Source, nodes: Nodes) -> None:
    """`--verify` finds each kind of difference, and changes nothing."""
    larder(nodes, "import", "--verify", source.url)
    source.client.set("new", 1), source.client.set("changed", 1)
    larder(nodes, "set", "changed", "2"), larder(nodes, "set", "old", "1")
    report = json.loads(larder(nodes, "--output", "json", "import", "--verify", source.url, code=3))
    found = [report[name]["examples"] for name in ("missing", "different", "only_in_larder")]
    assert found == [["new"], ["changed"], ["old"]], report
    assert larder(nodes, "get", "changed") == "2\n"
    larder(nodes, "import", "--replace", "--delete", source.url)
    larder(nodes, "import", "--verify", source.url)


def way_back(source: Source, nodes: Nodes) -> None:
    """Redis gets all keys with `larder dump --redis`."""
    before = content(source.client)
    source.client.flushdb()
    dump = subprocess.Popen(
        [nodes.binary, "--endpoints", nodes.endpoint(0), "dump", "--redis"], stdout=subprocess.PIPE
    )
    subprocess.run(
        ["redis-cli", "-h", source.address, "-p", str(source.port), "--pipe"],
        stdin=dump.stdout, stdout=subprocess.DEVNULL, check=True, timeout=600,
        env={**os.environ, "REDISCLI_AUTH": PASSWORD},
    )
    assert dump.wait() == 0 and content(source.client) == before
    same(source, nodes)


def stopped(source: Source, nodes: Nodes) -> None:
    """The source's setting is restored after a signal and after an error."""
    for end, code in [(signal.SIGTERM, 143), (signal.SIGUSR1, 138)]:
        moving = Import(nodes, "--follow", source.url)
        moving.until("until the import ends")
        moving.process.send_signal(end)
        moving.ends(code)
        assert source.notifies() == "xK"
    larder(nodes, "keyspace", "create", "gone", "--max-memory", "32MiB")
    moving = Import(nodes, "--follow", "--keyspace", "gone", "--prefix", "key:12", source.url)
    moving.until("Following the source")
    larder(nodes, "keyspace", "drop", "gone")
    source.client.set("key:12", "more")
    assert "no keyspace" in moving.ends(1)
    assert source.notifies() == "xK"


def refused(source: Source, nodes: Nodes) -> None:
    """Errors of the source name the cause and the next step."""
    server = f"{source.address}:{source.port}"
    for url, part in [
        (f"redis://{server}", "LARDER_IMPORT_PASSWORD"),
        (f"redis://:wrong@{server}", "refuses the password"),
        (f"redis://:x@{nodes.endpoint(0)}", "check the port"),
        (f"redis://{source.address}:1", "cannot be reached"),
    ]:
        assert part in larder(nodes, "import", url, code=1), url
    assert "redis://USER" in larder(nodes, "import", f"http://:{PASSWORD}@{server}", code=2)
    larder(nodes, "import", source.url, source.url, code=2)
    moving = Import(nodes, "--follow", "--patience", "1s", source.url)
    moving.until("Following the source")
    source.stop()
    said = moving.ends(1)
    assert "run the same command again" in said and "CONFIG SET notify-keyspace-events 'xK'" in said, said


def certified(name: str, home: Path) -> tuple[Path, Path]:
    """A certificate for an IP address, and its key."""
    key, certificate = home / "tls.key", home / "tls.crt"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=source", "-days", "2",
         "-addext", f"subjectAltName=IP:{name}", "-addext", "basicConstraints=critical,CA:FALSE",
         "-keyout", key, "-out", certificate],
        check=True, capture_output=True,
    )
    return certificate, key


def encrypted(source: Source, nodes: Nodes, home: Path) -> None:
    """A source with TLS is read if its certificate is trusted."""
    name, (certificate, key) = source.address, certified(source.address, home)
    source.settings += ["--tls-port", "6390", "--tls-cert-file", certificate, "--tls-key-file", key]
    source.settings += ["--tls-auth-clients", "no"]
    source.start()
    source.client.set("secret", "letter")
    url = f"rediss://:{PASSWORD}@{name}:6390"
    assert "TLS failed" in larder(nodes, "import", url, "--source-ca", str(authority(home)), code=1)
    larder(nodes, "import", url, "--source-ca", str(certificate))
    assert larder(nodes, "get", "secret") == "letter\n"


def authority(home: Path) -> Path:
    """A certificate that has not signed that of the source."""
    path = home / "other.crt"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=other", "-days", "2",
         "-keyout", home / "other.key", "-out", path],
        check=True, capture_output=True,
    )
    return path


def cluster_import(nodes: Shards, source: RealCluster, certificate: Path) -> None:
    """One command takes all primaries, from the address of any node."""
    theirs = redis.RedisCluster(source.address, source.ports[0], password=PASSWORD)
    urls = [f"redis://:{PASSWORD}@{source.address}:{port}" for port in source.ports]
    with theirs.pipeline() as pipe:
        for number in range(CLUSTER_KEYS):
            pipe.set(f"key:{number}", number, ex=100_000 if number % 3 == 0 else None)
        pipe.hset("user", "name", "ada").sadd("tags", "x").execute()
    # It needs several requests.
    theirs.rpush("backlog", *range(40_000))
    # The address is that of a node without slots.
    report = json.loads(larder(nodes, "--output", "json", "import", "--cluster", urls[3]))
    assert report["keys"] == report["copied"] == same_as_cluster(source.nodes[:3], nodes), report
    assert report["keys"] == CLUSTER_KEYS + 3 and not report["left_out"]["databases"], report

    gone = [f"key:{number}" for number in range(100)]
    theirs.delete(*gone), theirs.set("key:100", "new")
    assert "deletes 100 keys" in larder(nodes, "import", "--cluster", "--verify", urls[0], code=3)
    # A single node leaves the keys of the others alone.
    own = sum(key_slot(key.encode()) < SLOTS // 3 for key in gone)
    said = larder(nodes, "import", "--delete", urls[0])
    assert f"deleted {own}," in said and "add --cluster" in said, said
    tls = [f"rediss://:{PASSWORD}@{source.address}:{source.ports[1] + TLS_OFFSET}", "--source-ca", str(certificate)]
    said = larder(nodes, "import", "--cluster", "--replace", "--delete", *tls)
    assert f"copied 1 key, deleted {100 - own}," in said and said.count("copied") == 1, said
    assert f"{source.address}:{source.ports[2] + TLS_OFFSET}" in said, said
    same_as_cluster(source.nodes[:3], nodes)


def cluster_bench(nodes: Shards, source: RealCluster) -> None:
    """`larder bench` loads all primaries of a Redis Cluster, and leaves no key."""
    url = f"redis://:{PASSWORD}@{source.address}:{source.ports[0]}"
    load = "--workload mixed --keys 100 --clients 2 --warm-up 0s --duration 2s --timeout 1m"
    report = json.loads(larder(nodes, "--output", "json", "bench", url, *load.split()))
    assert not report["errors"] and len(report["servers"]["nodes"]) >= 3, report
    assert not any(node.keys("bench~*") for node in source.nodes)


def cluster_refused(nodes: Shards, source: RealCluster) -> None:
    """An import that would miss keys writes none."""
    url, last = f"redis://:{PASSWORD}@{source.address}:{source.ports[0]}", source.nodes[2]
    source.nodes[0].set("b", "new")
    last.execute_command("CLUSTER SETSLOT", SLOTS - 1, "MIGRATING", source.id(1))
    for flags in [], ["--follow"]:
        assert f"is migrating hash slot {SLOTS - 1}; wait" in larder(nodes, "import", "--cluster", *flags, url, code=1)
    last.execute_command("CLUSTER SETSLOT", SLOTS - 1, "STABLE")
    last.execute_command("CLUSTER DELSLOTS", SLOTS - 1)
    assert f"no primary for 1 of its {SLOTS} hash slots" in larder(nodes, "import", "--cluster", url, code=1)
    last.execute_command("CLUSTER ADDSLOTS", SLOTS - 1)
    eventually("Redis Cluster", source.is_formed)
    rights = ["on", ">letter", "~*", "+@read", "+@connection", "+@transaction", "+info"]
    for node in source.nodes:
        node.execute_command("ACL SETUSER", "reader", *rights)
    url = f"redis://reader:letter@{source.address}:{source.ports[0]}"
    assert "+cluster|nodes" in larder(nodes, "import", "--cluster", url, code=1)
    assert nodes.ask(0, "EXISTS", "b", kind=3) == b":0\r\n"
    for node in source.nodes:
        node.execute_command("ACL SETUSER", "reader", "+cluster|nodes")
    assert "copied 1 key," in larder(nodes, "import", "--cluster", url)


def cluster_follow(nodes: Shards, source: RealCluster) -> None:
    """The import follows all primaries, also after the one that it was given has failed over."""
    first, spare = source.nodes[0], source.nodes[3]
    spare.execute_command("CLUSTER REPLICATE", source.id(0))
    others = [f"other:{number}" for number in range(300)]  # keys of another program
    ours = redis.Redis(nodes.address, nodes.port(0, 3))
    ours.mset(dict.fromkeys(others, "stays"))
    moving = Import(nodes, "--cluster", "--follow", f"redis://:{PASSWORD}@{source.address}:{source.ports[0]}")
    try:
        moving.until("Following the source")
        theirs = redis.RedisCluster(source.address, source.ports[1], password=PASSWORD)
        new = {f"new:{number}": b"%d" % number for number in range(3000)}
        theirs.mset_nonatomic(new)
        converges("the changes of all primaries", lambda: ours.mget(new) == list(new.values()))
        offset = first.info("replication")["master_repl_offset"]
        eventually("the replica", lambda: spare.info("replication")["slave_repl_offset"] >= offset > 0)
        source.processes[0].kill()
        spare.execute_command("CLUSTER FAILOVER", "TAKEOVER")
        spare.delete("b")  # This change is not reported.
        moving.until("Following the source", 2)
        spare.set("{b}later", 1)
        moving.process.send_signal(signal.SIGINT)
        # The dead primary cannot get its setting back.
        assert f"cannot restore notify-keyspace-events of {source.address}:{source.ports[0]}" in moving.ends(3)
        assert f"deletes {len(others)} keys that only Larder has" in moving.said
    finally:
        moving.process.kill()
    assert not ours.exists("b"), "a key of an earlier import has outlived its deletion"
    assert ours.delete(*others) == len(others)
    same_as_cluster(source.nodes[1:], nodes)
    for node in source.nodes[1:]:
        assert node.config_get("notify-keyspace-events") == {"notify-keyspace-events": ""}


def same_as_cluster(primaries: list[redis.Redis], nodes: Nodes) -> int:
    theirs = {key: found for primary in primaries for key, found in content(primary).items()}
    ours = content(redis.Redis(host=nodes.address, port=nodes.port(0, 3)))
    wrong = [key for key in theirs.keys() | ours.keys() if theirs.get(key) != ours.get(key)]
    assert not wrong, f"{len(wrong)} differ: {wrong[:5]}"
    return len(theirs)


def test_import_from_a_cluster(binary: str) -> None:
    """A Redis Cluster of three primaries goes into a keyspace that is spread over two shards."""
    with new_nodes(binary, Shards, sizes=[1, 1]) as nodes:
        folder = nodes.home
        tls = certified(nodes.address, folder)
        with RealCluster(nodes.address, folder, 3, spare=1, password=PASSWORD, tls=tls) as source:
            nodes.start_all()
            source.form()
            nodes.larder("keyspace", "spread", "default")
            cluster_import(nodes, source, tls[0])
            cluster_bench(nodes, source)
            cluster_refused(nodes, source)
            cluster_follow(nodes, source)
    print("imported a Redis Cluster into a spread keyspace")


def test_import(started_nodes: Nodes) -> None:
    nodes = started_nodes
    source = Source(nodes.address, nodes.home)
    try:
        for step in (policies, look_first, large, follow, compare, way_back, stopped, refused):
            step(source, nodes)
        encrypted(source, nodes, nodes.home)
    finally:
        source.stop()
