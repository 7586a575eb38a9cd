"""Moves from Redis with `larder import` while programs write, and back again."""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent / "foreign"))

import redis  # noqa: E402

from nodes import Nodes, converges, eventually, run_test  # noqa: E402

KEYS = int(os.environ.get("REDIS_IMPORT_KEYS", "30000"))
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


def look_first(source: Source, nodes: Nodes) -> None:
    """A dry run lists what does not fit, and writes nothing."""
    client = source.client
    client.xadd("log", {"a": 1}, "5-1"), client.xgroup_create("log", "workers", 0)
    client.xadd("log", {"b": 2}, "5-2"), client.xdel("log", "5-2")
    client.xreadgroup("workers", "ann", {"log": ">"}), client.rpush("queue", "b", "a"), client.sadd("tags", "x")
    client.zadd("points", {"ann": 1.5, "bob": float("inf")}), client.set("", "empty")
    client.set("big", b"x" * (1 << 20) + b"x")
    client.set("fits", b"x" * (1 << 20)), client.set("huge", b"x" * (20 << 20))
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
    assert len(larder(nodes, "get", "fits")) == (1 << 20) + 1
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
    moving.ends(0)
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


def encrypted(source: Source, nodes: Nodes, home: Path) -> None:
    """A source with TLS is read if its certificate is trusted."""
    name, key, certificate = source.address, home / "tls.key", home / "tls.crt"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=source", "-days", "2",
         "-addext", f"subjectAltName=IP:{name}", "-addext", "basicConstraints=critical,CA:FALSE",
         "-keyout", key, "-out", certificate],
        check=True, capture_output=True,
    )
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


def cluster(nodes: Nodes, home: Path) -> None:
    """Each primary of a cluster has a part of the keys, and names the others."""
    larder(nodes, "keyspace", "create", "parts", "--max-memory", "32MiB")
    parts, processes = [], []
    for number, slots in enumerate([(0, 8191), (8192, 16383)], 1):
        port = 6390 + number
        folder = home / str(port)
        folder.mkdir()
        processes.append(subprocess.Popen(
            ["redis-server", "--bind", nodes.address, "--port", str(port), "--save", "", "--dir", folder,
             "--cluster-enabled", "yes", "--cluster-announce-ip", nodes.address],
            stdout=subprocess.DEVNULL,
        ))
        part = redis.Redis(host=nodes.address, port=port)
        eventually("a part of the cluster", part.ping)
        part.execute_command("CLUSTER SET-CONFIG-EPOCH", number)
        part.execute_command("CLUSTER ADDSLOTSRANGE", *slots)
        parts.append(part)
    try:
        parts[0].execute_command("CLUSTER MEET", nodes.address, 6392)
        for part in parts:
            eventually("the cluster", lambda part=part: part.cluster("INFO")["cluster_state"] == "ok")
        for number in range(1000):
            for part in parts:
                try:
                    part.set(number, number)
                except redis.exceptions.MovedError:
                    pass
        urls = [f"redis://{nodes.address}:{port}" for port in (6391, 6392)]
        assert f"primaries, too: {nodes.address}:6392" in larder(nodes, "import", "--keyspace", "parts", urls[0])
        larder(nodes, "import", "--keyspace", "parts", "--replace", "--delete", urls[1])
        assert larder(nodes, "scan", "--keyspace", "parts", "--keys-only").count("\n") == 1000
        for url in urls:
            larder(nodes, "import", "--keyspace", "parts", "--verify", url)
    finally:
        for process in processes:
            process.kill()
            process.wait()


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="larder-import-") as home:
        with Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes:
            nodes.start_all()
            source = Source(nodes.address, Path(home))
            try:
                for step in (look_first, large, follow, compare, way_back, stopped, refused):
                    step(source, nodes)
                encrypted(source, nodes, Path(home))
                cluster(nodes, Path(home))
            except BaseException:
                print(f"failed; the nodes said:\n{nodes.logs()}", file=sys.stderr)
                raise
            finally:
                source.stop()


run_test(main)
