"""Discovers the shapes of all selected rows, and makes their cases for each kind of value."""

from collections import defaultdict
from collections.abc import Callable, Iterable

import grpc_cases
import grpc_shapes
import lua_cases
import redis_rows
import redis_shapes
from case import Case
from exceptions import REFUSED, SKIPPED
from fixtures import ALL_TINY, KEYSPACE, KINDS, STRING, Kind, source
from harness.resp import Client
from redis_cases import RedisCases
from redis_trials import Trials
from sweep import Sweep
from traffic import channel

KIND_NAMED = {kind.name: kind for kind in KINDS}
#: The ways that repeat a request, whose budget all rows share. The default run has one of so many.
REPEATING, REPEATING_SAMPLE = ("MULTI", "pipeline", "script", "Lua, loop"), 4
#: Rows that interpret payloads, code or patterns. None of their core cases stands for another.
UNSAMPLED = ("restore", "eval", "fcall", "function.", "script.", "sort", "lua.string.")
#: Rows that come closest to the bars. They keep all their selected cases, too.
HEAVIEST = ("lrem", "smembers", "zunion")


def sampled(selection: dict[str, list[Case]]) -> dict[str, list[Case]]:
    """A fixed sample of the cases. Each row keeps one for each way with a single request."""
    groups: dict[tuple[str, str], list[Case]] = defaultdict(list)
    for cases in selection.values():
        for case in cases:
            groups[case.row, case.way].append(case)
    chosen: set[Case] = set()
    with_single = {row for row, way in groups if way not in REPEATING}
    for (row, way), group in groups.items():
        first = min(group, key=lambda case: (not case.is_core, case.rank))
        if row.startswith(UNSAMPLED) or row in HEAVIEST:
            chosen.update(group)
        elif way not in REPEATING or row not in with_single or first.rank % REPEATING_SAMPLE == 0:
            chosen.add(first)
    return {kind: [case for case in cases if case in chosen] for kind, cases in selection.items()}


class Plan:
    """The cases by the name of their kind of value."""

    def __init__(self, sweep: Sweep, is_selected: Callable[[str], bool], tiny: Kind = ALL_TINY):
        self.sweep, self.report, self.is_selected = sweep, sweep.report, is_selected
        self.cases: dict[str, list[Case]] = defaultdict(list)
        #: The sweep's store when a case runs: the plan outlives the nodes of its discovery.
        self.dump = lambda fixture: self.sweep.store.client.call("DUMP", source(fixture))
        sweep.store.load(tiny)
        self.add_redis()
        self.add_lua()
        self.add_grpc()

    def selection(self) -> dict[str, list[Case]]:
        """The core cases, and one other for each row."""
        others = [case for cases in self.cases.values() for case in cases if not case.is_core]
        sample = {case.row: case for case in sorted(others, key=lambda case: case.rank)}
        return {
            kind: [c for c in self.cases[kind] if c.is_core or sample[c.row] is c]
            for kind in KIND_NAMED
        }

    def is_sent(self, row: str) -> bool:
        if self.is_selected(row) and row in SKIPPED:
            self.report.skipped[row] = SKIPPED[row]
        return self.is_selected(row) and row not in SKIPPED

    def add(self, kind: str, cases: Iterable[Case]) -> None:
        """Shapes overlap, so some cases come twice. A core case wins."""
        unique = {}
        for case in cases:
            name = (case.text, case.fixture, case.takes_detour)
            if name not in unique or case.is_core:
                unique[name] = case
        self.cases[kind] += unique.values()

    def add_redis(self) -> None:
        node, store = self.sweep.installation.owner, self.sweep.store
        # Only this port knows the subcommands of CLUSTER.
        client = Client(node.address("redis-cluster"))
        rows = redis_rows.rows(client)
        names = redis_rows.special_values(client, self.dump("string"))
        client.close()
        for row in rows:
            if not self.is_sent(row.name):
                continue
            trials = Trials(node, store, row, self.sweep.installation.is_spread)
            found = {}
            if row.name not in REFUSED:
                found = redis_shapes.Discovery(trials, list(names)).shapes()
            self.report.check_found(row.name, bool(found))
            found = found or {KEYSPACE.name: [redis_shapes.refused(row)]}
            # A row that takes several kinds of value has most of its core cases on one.
            main = STRING.name if STRING.name in found else list(found)[-1]
            for kind, shapes in found.items():
                cases = RedisCases(row, KIND_NAMED[kind], trials.port, names, self.dump)
                self.add(kind, cases.all(shapes, kind == main))

    def add_lua(self) -> None:
        client = self.sweep.store.client
        for function in lua_cases.functions(client):
            if self.is_sent(lua_cases.row_of(function)):
                shapes = lua_cases.shapes(client, function)
                self.report.check_found(lua_cases.row_of(function), bool(shapes))
                self.add("string", lua_cases.cases(function, shapes or [(lua_cases.TEXT,)]))

    def add_grpc(self) -> None:
        methods = grpc_shapes.methods()
        selected = [method for method in methods if self.is_sent(method.name)]
        if not selected:
            return
        # The shapes of each method on the first kind of value.
        found: dict[str, list[dict]] = {}
        with channel(self.sweep.installation.owner.endpoint()) as on:
            discovery = grpc_shapes.Discovery(on, self.sweep.store)
            for kind, method, shapes in discovery.all(methods, selected):
                usual = found.get(method.name, [])
                self.add(kind.name, grpc_cases.cases(method, kind, shapes, usual))
                found.setdefault(method.name, shapes)
        for method in selected:
            self.report.check_found(method.name, method.name in found)
            if method.name not in found:
                shapes = [discovery.refused(method)]
                self.add(KEYSPACE.name, grpc_cases.cases(method, KEYSPACE, shapes, []))
