"""Measures two shards of three nodes on this machine's loopback interface.

move: A large keyspace moves while 64 Redis clients use it. 16 more clients on each shard use a
keyspace that stays. The clients of the moving keyspace are spread over all six nodes, so half of
them take a hop before the move, and half of them afterwards. They never pause, so they take all
processors of a small machine, and then wait for its scheduler. To show that, they go on after the
move for as long as it took.

steady: The same move, but each client sends a command every 25 ms.

collections: A queue and a large set move, each while 64 clients change it.

hop: 64 clients send Gets and Sets to the nodes of another shard, to the nodes of the owner, and to
the owner's leader. The three take short turns, so that a change of the machine's speed affects all.

spread: On three shards of one node each, a large keyspace is spread and gathered again, while 64
clients use it through all nodes.

The binary is $LARDER_BIN, or else that of `cargo build --release`. The figures are also written to
target/shards/report.json. The exit code is 1 if a target is missed. Each node of a shard holds the
keyspace, so a move needs about 8 times its size in memory, and more than that on disk.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
OUT = ROOT / "target" / "shards"
# An address of this run's own, so that its ports collide with no other cluster.
HOST = f"127.251.{os.getpid() // 250 % 250}.{1 + os.getpid() % 250}"
CLIENT, PEER, HTTP, REDIS = range(4)
# The nodes of each shard.
SHARDS = [[0, 1, 2], [3, 4, 5]]
SINGLE_NODES = [[0], [1], [2]]
CLIENTS = 64
# As in load.c. A key has 12 bytes, and each entry counts 96 more.
VALUE_BYTES, JOB_BYTES = 1000, 100
ENTRY_BYTES = 12 + VALUE_BYTES + 96
# After a move the source frees the keyspace, and the target writes a snapshot. Waits in so many
# seconds, and so many more for each GB, count as those of the move.
AFTERMATH, AFTERMATH_PER_GB = 3, 45
# How often a client of the part `steady` begins a command.
STEADY_MS = 25

MOST_WAIT_MS, LEAST_SHARE, LEAST_HOP_RATIO = 100, 0.7, 0.6
MOST_REBALANCE_WAIT_MS = 150


class Failure(Exception):
    """The run cannot go on."""


def port(node, kind):
    return 7400 + 10 * node + kind


def address(node, kind):
    return f"{HOST}:{port(node, kind)}"


def end(process):
    process.kill()
    process.wait()


def http(node, path):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{address(node, HTTP)}{path}", timeout=5) as answer:
        return answer.read().decode()


class Installation:
    """New nodes. They end with `stack`."""

    def __init__(self, stack, binary, home, shards: list[list[int]]):
        self.binary, self.home, self.stack = binary, home, stack
        listed = [f"{s}={address(n, CLIENT)}" for s, nodes in enumerate(shards) for n in nodes]
        for shard, nodes in enumerate(shards):
            peers = [f"{name}={address(node, PEER)}" for name, node in enumerate(nodes)]
            for name, node in enumerate(nodes):
                data = home / f"data-{node}"
                settings = {
                    "name": name,
                    "peers": ",".join(peers),
                    "shard": shard,
                    "shards": ",".join(listed),
                    "data-dir": data,
                    "client-addr": address(node, CLIENT),
                    "peer-addr": address(node, PEER),
                    "http-addr": address(node, HTTP),
                    "redis-addr": address(node, REDIS),
                }
                flags = [f"--{flag}={value}" for flag, value in settings.items()]
                stack.callback(shutil.rmtree, data, ignore_errors=True)
                with open(home / f"node-{node}.log", "ab") as log:
                    process = subprocess.Popen([binary, "serve", *flags], stdout=log, stderr=log)
                stack.callback(end, process)
        deadline = time.monotonic() + 60
        for node in sum(shards, []):
            while True:
                try:
                    http(node, "/readyz")
                    break
                except OSError as error:
                    if time.monotonic() > deadline:
                        raise Failure(f"node {node} is not ready after 60 s: {error}") from error
                    time.sleep(0.1)

    def larder(self, *arguments, endpoints=None):
        """Runs a command, and returns its JSON output."""
        command = [self.binary, "--endpoints", endpoints or address(0, CLIENT), "--output", "json"]
        arguments = [str(argument) for argument in arguments]
        done = subprocess.run(command + arguments, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Failure(f"larder {' '.join(arguments)} failed: {done.stderr}{done.stdout}")
        return json.loads(done.stdout.splitlines()[-1])

    def create(self, database, shard):
        self.larder("keyspace", "create", database, "--shard", shard, "--policy", "noeviction")

    def leader(self):
        """The leader of shard 0."""
        for node in SHARDS[0]:
            if 'larder_raft_role{role="leader"} 1' in http(node, "/metrics").splitlines():
                return node
        raise Failure("shard 0 has no leader")


def redis(database, commands):
    """Runs commands that reply with one line, and returns the last reply."""
    with socket.create_connection((HOST, port(0, REDIS)), timeout=60) as connection:
        replies = connection.makefile("rb")

        def ask(words):
            words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
            parts = (b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
            connection.sendall(b"*%d\r\n" % len(words) + b"".join(parts))
            reply = replies.readline().decode().strip()
            if reply[:1] not in ("+", ":"):
                raise Failure(f"{words[0].decode()} in database {database} failed: {reply}")
            return reply[1:]

        return [ask(["SELECT", database]), *map(ask, commands)][-1]


def names(count, together):
    """The names that load.c uses, in lists of at most `together`."""
    for first in range(0, count, together):
        yield [b"%012d" % n for n in range(first, min(first + together, count))]


def fill(database, count):
    """Writes keys with values that cannot be compressed."""
    pairs = lambda keys: [word for key in keys for word in (key, os.urandom(VALUE_BYTES))]
    redis(database, (["MSET", *pairs(keys)] for keys in names(count, 1000)))


class Load:
    """A running load.c."""

    def __init__(self, installation, options, mode, database, clients, count, nodes, every_ms=0):
        self.path = installation.home / f"load-{database}"
        numbers = [database, clients, count, options.write_percent, every_ms, options.minutes * 60]
        ports = [port(node, REDIS) for node in nodes]
        command = [str(word) for word in [OUT / "load", mode, *numbers, HOST, *ports]]
        with open(self.path, "wb") as lines:
            self.process = subprocess.Popen(command, stdout=lines)
        installation.stack.callback(end, self.process)
        self.lines = []

    def finish(self):
        self.process.terminate()
        if self.process.wait(timeout=60):
            raise Failure("a client has failed; see above")
        self.lines = [[*map(float, line.split())] for line in self.path.read_text().splitlines()]

    def rate(self, begin, until):
        """The replies per second. A line counts with the part of its time that is in the span."""
        replies = 0
        for (start, *_), (stop, count, *_) in zip(self.lines, self.lines[1:]):
            if start < until and stop > max(start, begin):
                replies += count * (min(stop, until) - max(start, begin)) / (stop - start)
        return replies / (until - begin)

    def longest_wait(self, begin, until):
        return max((wait for at, _, _, wait in self.lines if begin < at <= until), default=0)


def move_under(
    installation, options, database, loads, aftermath=AFTERMATH, control=False, command=()
):
    """Moves a database to shard 1, or by `command`. The first load uses it. Returns what the
    clients saw.

    With `control`, they then go on for as long again.
    """
    time.sleep(2)
    before = time.monotonic()
    time.sleep(options.seconds_before)
    begin = time.monotonic()
    installation.larder(*command or ["keyspace", "move", database, "--shard", 1])
    arrival = time.monotonic()
    settled = arrival + aftermath
    time.sleep(aftermath + control * (settled - begin))
    ended = time.monotonic()
    for load in loads:
        load.finish()
    rate = lambda *span: sum(load.rate(*span) for load in loads)
    waits = [load.longest_wait(begin, settled) for load in loads]
    seen = {
        "seconds": arrival - begin,
        "longest_wait_ms": waits[0],
        "longest_wait_before_ms": loads[0].longest_wait(before, begin),
        "longest_wait_at_the_freeze_ms": loads[0].longest_wait(arrival - 1, arrival + 1),
        "longest_wait_in_other_keyspaces_ms": max(waits[1:], default=None),
        "operations_per_s_before": rate(before, begin),
        "operations_per_s_during": rate(begin, arrival),
        "share_of_before": rate(begin, arrival) / rate(before, begin),
        "errors": int(sum(line[2] for load in loads for line in load.lines)),
    }
    if control:
        seen["longest_wait_without_a_move_ms"] = loads[0].longest_wait(settled, ended)
        seen["operations_per_s_without_a_move"] = rate(settled, ended)
    return seen


def describe(what, seen):
    print(
        f"{what} moved in {seen['seconds']:.1f} s\n"
        f"  longest wait: {seen['longest_wait_ms']:.0f} ms, "
        f"{seen['longest_wait_at_the_freeze_ms']:.0f} ms around the freeze, "
        f"and {seen['longest_wait_before_ms']:.0f} ms before the move\n"
        f"  operations per second: {seen['operations_per_s_during']:,.0f}, "
        f"and {seen['operations_per_s_before']:,.0f} before the move"
    )


def move_keys(installation, options, judge, every_ms):
    keys = options.megabytes * 1_000_000 // ENTRY_BYTES
    for database, shard, count in [(1, 0, keys), (2, 0, 1000), (3, 1, 1000)]:
        installation.create(database, shard)
        fill(database, count)
    loads = [
        Load(installation, options, "keys", 1, CLIENTS, keys, sum(SHARDS, []), every_ms),
        Load(installation, options, "keys", 2, 16, 1000, SHARDS[0], every_ms),
        Load(installation, options, "keys", 3, 16, 1000, SHARDS[1], every_ms),
    ]
    aftermath = AFTERMATH + AFTERMATH_PER_GB * options.megabytes / 1000
    seen = move_under(installation, options, 1, loads, aftermath, control=not every_ms)
    describe(f"A keyspace of {options.megabytes:,} MB", seen)
    print(f"  longest wait in other keyspaces: {seen['longest_wait_in_other_keyspaces_ms']:.0f} ms")
    wait = seen["longest_wait_ms"]
    judge(f"longest wait {wait:.0f} ms, at most {MOST_WAIT_MS} ms", wait <= MOST_WAIT_MS)
    share = seen["share_of_before"]
    judge(f"throughput {share:.0%} of before, at least {LEAST_SHARE:.0%}", share >= LEAST_SHARE)
    found, errors = int(redis(1, [["DBSIZE"]])), seen["errors"]
    judge(f"{found:,} of {keys:,} keys, {errors} errors", (found, errors) == (keys, 0))
    return seen


def measure_move(installation, options, judge):
    seen = move_keys(installation, options, judge, 0)
    print(
        f"  as long without a move: longest wait {seen['longest_wait_without_a_move_ms']:.0f} ms, "
        f"{seen['operations_per_s_without_a_move']:,.0f} operations per second"
    )
    return seen


def measure_steady(installation, options, judge):
    return move_keys(installation, options, judge, STEADY_MS)


def measure_collections(installation, options, judge):
    jobs = lambda part: [os.urandom(JOB_BYTES) for _ in part]
    report = {}
    for database, kind, count, add, elements, size in [
        (1, "queue", options.jobs, "RPUSH", jobs, "LLEN"),
        (2, "set", options.members, "SADD", list, "SCARD"),
    ]:
        installation.create(database, 0)
        redis(database, ([add, kind, *elements(part)] for part in names(count, 10_000)))
        load = Load(installation, options, kind, database, CLIENTS, count, sum(SHARDS, []))
        seen = report[kind] = move_under(installation, options, database, [load])
        describe(f"A {kind} of {count:,} elements", seen)
        found, errors = int(redis(database, [[size, kind]])), seen["errors"]
        judge(f"{found:,} of {count:,} elements, {errors} errors", (found, errors) == (count, 0))
    return report


def turn(installation, options, protocol, workload, nodes):
    """The rate and the latencies in ms of the keyspace default, which is on shard 0."""
    kind, spread = (CLIENT, ["--spread"]) if protocol == "grpc" else (REDIS, [])
    # 12 connections of gRPC divide evenly among three nodes.
    connections = ["--connections", 12] if protocol == "grpc" else []
    report = installation.larder(
        *["bench", "--protocol", protocol, "--workload", workload, *spread, *connections],
        *["--clients", CLIENTS, "--keys", 1000, "--warm-up", "200ms"],
        *["--duration", f"{options.turn_ms}ms"],
        endpoints=",".join(address(node, kind) for node in nodes),
    )
    if any(report["errors"].values()):
        raise Failure(f"{protocol} {workload} had errors: {report['errors']}")
    latency = report["latency_ms"]
    rate = report["throughput_ops_per_s"]
    return {"ops_per_s": rate, "p50": latency["p50"], "p99": latency["p99"]}


def measure_hop(installation, options, judge):
    report = {}
    for protocol, workload in [(p, w) for p in ("grpc", "redis") for w in ("get", "set")]:
        turns = {"other_shard": [], "owner": [], "leader": []}
        for number in range(options.rounds):
            places = list(zip(turns, [SHARDS[1], SHARDS[0], [installation.leader()]]))
            for place, nodes in places[number % 3 :] + places[: number % 3]:
                turns[place].append(turn(installation, options, protocol, workload, nodes))
        medians = {
            place: {key: statistics.median(one[key] for one in seen) for key in seen[0]}
            for place, seen in turns.items()
        }
        other, owner, leader = (figures["ops_per_s"] for figures in medians.values())
        ratios = {"to_owner": other / owner, "to_leader": other / leader}
        report[f"{protocol}_{workload}"] = {**ratios, "medians": medians, "turns": turns}
        print(
            f"{protocol} {workload}, operations per second: {other:,.0f} through another shard, "
            f"{owner:,.0f} at the owner's nodes, {leader:,.0f} at its leader"
        )
        judge(
            f"{other / owner:.2f} of the owner's nodes, at least {LEAST_HOP_RATIO} "
            f"({other / leader:.2f} of its leader)",
            other / owner >= LEAST_HOP_RATIO,
        )
    return report


def measure_spread(
    installation: Installation, options: argparse.Namespace, judge: Callable[[str, bool], None]
) -> dict[str, dict[str, float]]:
    keys, report = options.megabytes * 1_000_000 // ENTRY_BYTES, {}
    fill(0, keys)
    for name, *flags in [["spread"], ["move", "--shard", "0"]]:
        load = Load(installation, options, "keys", 0, CLIENTS, keys, sum(SINGLE_NODES, []))
        command = ["keyspace", name, "default", *flags]
        seen = report[name] = move_under(installation, options, 0, [load], command=command)
        describe(f"With `{name}`, the partitions of {options.megabytes:,} MB", seen)
        wait, most = seen["longest_wait_ms"], MOST_REBALANCE_WAIT_MS
        judge(f"longest wait {wait:.0f} ms, at most {most} ms", wait <= most)
        share = seen["share_of_before"]
        judge(f"throughput {share:.0%} of before, at least {LEAST_SHARE:.0%}", share >= LEAST_SHARE)
        found, errors = int(redis(0, [["DBSIZE"]])), seen["errors"]
        judge(f"{found:,} of {keys:,} keys, {errors} errors", (found, errors) == (keys, 0))
    return report


PARTS = {
    "move": measure_move,
    "steady": measure_steady,
    "collections": measure_collections,
    "hop": measure_hop,
    "spread": measure_spread,
}


def parse():
    parser = argparse.ArgumentParser(
        "benches/shards/run",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", action="append", choices=PARTS, help="may be repeated")
    numbers = [
        ("megabytes", 1000, 1, 16_000, "the size of the keyspace that moves"),
        ("write-percent", 10, 0, 100, "the share of writes among its commands"),
        ("jobs", 100_000, 1, 10**7, "the length of the queue"),
        ("members", 1_000_000, 1, 10**8, "the size of the set"),
        ("seconds-before", 20, 1, 600, "how long to measure before a move"),
        ("rounds", 9, 1, 100, "the turns of each kind of client in the part hop"),
        ("turn-ms", 1000, 100, 60_000, "the length of a turn"),
        ("minutes", 30, 1, 240, "the time limit of the run"),
    ]
    for name, default, _, _, text in numbers:
        text = f"{text} ({default})"
        parser.add_argument(f"--{name}", type=int, default=default, metavar="N", help=text)
    options = parser.parse_args()
    for name, _, least, most, _ in numbers:
        if not least <= getattr(options, name.replace("-", "_")) <= most:
            parser.error(f"--{name} needs a number from {least} to {most}")
    return options


def interrupt(number, _):
    reason = "the time is over; raise --minutes" if number == signal.SIGALRM else "interrupted"
    raise Failure(reason)


def main():
    options = parse()
    sys.stdout.reconfigure(line_buffering=True)
    binary = os.environ.get("LARDER_BIN")
    # The caller's settings must not affect the nodes.
    for name in [name for name in os.environ if name.startswith("LARDER_")]:
        del os.environ[name]
    if not binary:
        subprocess.run(["cargo", "build", "--release", "--locked"], cwd=ROOT, check=True)
        binary = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release" / "larder"
    OUT.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-std=gnu23", "-O2", "-o", OUT / "load", HERE / "load.c"], check=True)
    for number in (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupt)
    signal.alarm(options.minutes * 60)

    home, report, missed = Path(tempfile.mkdtemp(prefix="state.", dir=OUT)), {}, []

    def judge(figure, is_met):
        print(f"  {'met' if is_met else 'MISSED'}: {figure}")
        if not is_met:
            missed.append(figure)

    try:
        for name in options.only or PARTS:
            with ExitStack() as stack:
                shards = SINGLE_NODES if name == "spread" else SHARDS
                installation = Installation(stack, binary, home, shards)
                report[name] = PARTS[name](installation, options, judge)
            (OUT / "report.json").write_text(json.dumps(report, indent=2) + "\n")
    except (Failure, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"benches/shards/run: {error}\nThe nodes' logs are in {home}")
    shutil.rmtree(home)
    sys.exit(1 if missed else 0)


if __name__ == "__main__":
    main()
