"""Full nodes with half a core take a random mix of the largest and the most numerous requests.

No node may be killed, begin an election, or come within 3 % of its memory limit. Requests may be
refused. The mix has rounds: each stores one kind of value, fills the cache, and then sends loads to
all nodes at once. Meanwhile the nodes write snapshots, and in some rounds one makes a backup or
catches up.

$MIX_SEED repeats the choices of a run, and $MIX_SECONDS changes its length. $MIX_LOADS is a regular
expression for the descriptions of the only loads to send.
"""

import os
import random
import re
import resource
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import count, takewhile
from pathlib import Path

import mix_loads
import pytest
import sized_calls
from exceptions import ONLY_SPREAD, SKIPPED
from fixtures import KEY, LIBRARY, MISSING_KEY, SCRIPT
from full_node import FullNode
from harness.cgroups import Group
from harness.installation import Node
from harness.resp import Client
from harness.timeouts import eventually
from mix_cluster import MIB, PATIENCE, FullCluster
from mix_loads import Load
from sized_cases import SizedCase, cases
from sized_values import SMALL, Size, create, numbered

pytestmark = pytest.mark.optimized

SECONDS = int(os.environ.get("MIX_SECONDS", "600"))
ROUND_SECONDS, REPAIR_PAUSE = 20, 0.2
MOST_PART = 0.97
CLOSING = re.compile(r"closing a connection: [^=]*")
#: These would empty the cache, or leave keyspaces that take a part of it.
EMPTYING = ("flushdb", "swapdb", "grpc.flushkeyspace", "grpc.createkeyspace", "grpc.setkeyspace")
#: Loads that need much more memory than a node has, unless they wait for it at the right place.
DEADLY = {
    "large-writes-of-all-members": (5, 512, "the largest (MSET|PUBLISH)"),
    "tiny-elements": (3, 256, "the most elements|a pipeline of SET"),
    "replays": (3, 256, "PlanRecovery.*64 clients|the largest (MSET|PUBLISH)"),
    "returned-strings": (3, 256, r"return_(value|previous).*64 clients; \d+ x largest string"),
}


@pytest.fixture(scope="module")
def every_case(binary: str, tmp_path_factory: pytest.TempPathFactory) -> list[SizedCase]:
    left_out = {*SKIPPED, *ONLY_SPREAD, *EMPTYING}
    with FullNode(binary, tmp_path_factory.mktemp("discovery") / "node") as node:
        found = sized_calls.discover(node.owner, lambda row: row not in left_out)
    return [case for calls in found.values() for call in calls for case in cases(call)]


@pytest.fixture
def cluster(binary: str, tmp_path: Path, nodes: int, limit_mib: int) -> Iterator[FullCluster]:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with ExitStack() as stack:
        try:
            groups = [Group(limit_mib * MIB) for _ in range(nodes)]
        except OSError as error:
            pytest.skip(f"it needs root, to create control groups: {error}")
        for group in groups:
            stack.callback(group.remove)
        yield stack.enter_context(FullCluster(binary, tmp_path / "nodes", groups, limit_mib))


class Mix:
    def __init__(self, cluster: FullCluster, every_case: list[SizedCase], only: str) -> None:
        seed = int(os.environ.get("MIX_SEED") or random.getrandbits(32))
        print(f"MIX_SEED={seed}")
        self.cluster, self.random = cluster, random.Random(seed)
        chosen = (case for case in every_case if re.search(only, case.text))
        self.generated = mix_loads.generated(chosen, cluster.limit_mib) or {("string", SMALL): []}
        self.bulk = [one for one in mix_loads.bulk(cluster.limit_mib) if re.search(only, one.text)]
        self.results: Counter[str] = Counter()
        #: The loads of the present round.
        self.sent: list[str] = []

    def store(self, kind: str, size: Size) -> None:
        keys = [numbered(n, key) for n in range(SMALL.keys) for key in (KEY, MISSING_KEY)]
        code = [["SCRIPT", "LOAD", SCRIPT], ["FUNCTION", "LOAD", "REPLACE", LIBRARY]]
        self.cluster.write([["UNLINK", *keys], *code])
        stored = [one for number in range(size.keys) for one in create(kind, size, number)]
        self.cluster.write_once(stored)
        self.cluster.fill()

    def repair(self, kind: str, size: Size, end: float) -> None:
        """Stores values anew whose keys the cases have deleted, or given another type."""
        keys, tick = [numbered(number) for number in range(size.keys)], threading.Event()
        expected = {"hyperloglog": "string", "geo": "zset"}.get(kind, kind).encode()
        while time.monotonic() < end:
            with suppress(OSError), closing(Client(self.cluster.owner.address())) as client:
                types = client.pipeline([["TYPE", key] for key in keys])
                wrong = (number for number, found in enumerate(types) if found != expected)
                for number in takewhile(lambda _: time.monotonic() < end, wrong):
                    client.pipeline([["UNLINK", keys[number], numbered(number, MISSING_KEY)]])
                    for command in create(kind, size, number):
                        client.pipeline([command])
            tick.wait(REPAIR_PAUSE)

    def client(self, node: Node, loads: list[Load], seed: float, end: float) -> None:
        choices = random.Random(seed)
        while loads and time.monotonic() < end and node.process.poll() is None:
            load = choices.choice(loads)
            self.sent.append(f"{node.name}: {load.text[:150]}")
            try:
                before, outcome, peak = node.peak_mb(), load.send(node), node.peak_mb()
            except OSError as error:
                self.results[f"no connection: {error}"] += 1
                continue
            if peak > max(before, self.cluster.limit_mib * MIB / 1e6 * MOST_PART):
                print(f"peak of {peak * 1e6 / MIB:.0f} MiB at {node.name} in {load.text[:150]}")
            assert not any("a bug in Larder" in error for error in outcome.errors), load.text
            self.results["closed connections"] += outcome.closed
            self.results["clients without a reply"] += outcome.unanswered
            errors = {re.sub(r"'.*'|\d+", "_", error)[:100] for error in outcome.errors[:20]}
            self.results.update(errors or ["succeeded"])

    def round(self, number: int) -> None:
        cluster, choose = self.cluster, self.random.choice
        kind, size = choose(list(self.generated))
        followers = [node for node in cluster.nodes if node is not cluster.owner]
        if number % 4 == 1:
            cluster.group.kill(choose(followers).ordinal)
        self.store(kind, size)
        late = [node for node in followers if node not in cluster.running()]
        if number % 4 == 2:
            cluster.spawn(late[0])
        self.sent, end = [], time.monotonic() + ROUND_SECONDS
        # All nodes send the same bulk in some rounds, because the leader then gets the most.
        bulk = self.bulk if number % 2 else self.random.sample(self.bulk, len(self.bulk[:2]))
        targets = [node for node in cluster.running() if node not in late]
        with ThreadPoolExecutor(2 * len(targets) + 1) as pool:
            clients = [
                pool.submit(self.client, node, loads, self.random.random(), end)
                for node in targets
                for loads in (bulk, self.generated[kind, size])
            ]
            clients.append(pool.submit(self.repair, kind, size, end))
            if number % 4 == 3:
                said = cluster.back_up(choose(targets))
                assert "backed up" in said, said
                self.results["backups"] += 1
            for client in clients:
                client.result()
        if number % 4 == 2:
            eventually("the late node", lambda: cluster.group.ready(late[0].ordinal), PATIENCE)
        print(f"round {number}: {len(self.sent)} loads on {size.name} {kind}", end="; ")

    def run(self, seconds: int) -> None:
        cluster, term = self.cluster, self.cluster.term()
        cluster.fill()
        end, highest = time.monotonic() + seconds, 0.0
        try:
            for number in takewhile(lambda _: time.monotonic() < end, count()):
                self.round(number)
                kills = [group.kills() for group in cluster.groups]
                assert not any(kills), f"the kernel has killed processes: {kills}"
                peaks = cluster.peaks_mib()
                print(f"peaks {[round(peak) for peak in peaks]} MiB; {cluster.owner.name} leads")
                highest = max(highest, *peaks)
                assert cluster.term() == term, "there was an election"
        except BaseException:
            print("\nthe loads of the last round:", *self.sent, cluster.logs(), sep="\n")
            raise
        finally:
            for log in cluster.home.glob("node-*.log"):
                self.results.update(CLOSING.findall(log.read_text(errors="replace")))
            print(*(f"{times:6} {text}" for text, times in self.results.most_common()), sep="\n")
        assert self.results["succeeded"] > 0
        assert highest < cluster.limit_mib * MOST_PART


@pytest.mark.parametrize("limit_mib", [256, 512, 1024])
@pytest.mark.parametrize("nodes", [3, 5])
def test_mix(cluster: FullCluster, every_case: list[SizedCase]) -> None:
    Mix(cluster, every_case, os.environ.get("MIX_LOADS", "")).run(SECONDS)


@pytest.mark.parametrize(("nodes", "limit_mib", "only"), DEADLY.values(), ids=DEADLY)
def test_deadly_loads(cluster: FullCluster, every_case: list[SizedCase], only: str) -> None:
    Mix(cluster, every_case, only).run(ROUND_SECONDS)


@pytest.mark.parametrize(("nodes", "limit_mib"), [(1, 256)])
def test_a_paused_command_holds_no_permit(cluster: FullCluster) -> None:
    cluster.fill()
    keys, address = range(80_000), cluster.owner.address()
    with closing(Client(address)) as paused, closing(Client(address)) as other:
        other.call("CLIENT", "PAUSE", PATIENCE * 1000, "WRITE")
        paused.send(["DEL", *keys])
        eventually("the pause", lambda: b"blocked_clients:1" in other.call("INFO", "clients"))
        large = "local all = {} for i = 1, 12 do all[i] = string.rep('x', 1e6 + i) end return #all"
        assert other.call("EVAL_RO", large, 0) == 12
