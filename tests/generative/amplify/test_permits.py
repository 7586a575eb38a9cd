"""Sends every command and method to unoptimized nodes, which notice a missing permit.

`crates/core/src/admission/audit.rs` says how. Each case goes to a leader, a follower or a node of
another shard. With --exhaustive, it goes to all three.
"""

from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import prompt_clients
import sized_calls
from exceptions import ONLY_SPREAD, SKIPPED
from fixtures import KEY, LIBRARY, MISSING_KEY, SCRIPT
from harness.installation import Installation, Node
from harness.resp import Client
from harness.timeouts import eventually
from sized_cases import ALONE, SizedCase, cases
from sized_values import LARGEST, LONG, MEDIUM, SMALL, create, numbered

FINDING = b"allocated without a permit"
#: Each is some times more than a request may keep without a permit.
SIZES = {
    MEDIUM: replace(MEDIUM, keys=16),
    LARGEST: replace(LARGEST, length=5_000_000, keys=1),
    LONG: replace(LONG, elements=50_000),
}
#: These would leave other keyspaces, or fewer shards.
LEFT_OUT = {*SKIPPED, *ONLY_SPREAD, "grpc.createkeyspace", "grpc.setkeyspace"}


class Audited(Installation):
    """The first shard has the only keyspace."""

    def create_keyspaces(self) -> None:
        self.found = 0
        self.command(self.owner, "keyspace", "set", "default", "--policy", "noeviction")

    def store(self, case: SizedCase) -> None:
        keys = [numbered(n, key) for n in range(SMALL.keys) for key in (KEY, MISSING_KEY)]
        code = [["SCRIPT", "LOAD", SCRIPT], ["FUNCTION", "LOAD", "REPLACE", LIBRARY]]
        kind, size = case.call.kind, case.size
        values = [one for number in range(size.keys) for one in create(kind, size, number)]

        def is_stored() -> bool:
            with closing(Client(self.owner.address())) as client:
                for command in [["UNLINK", *keys], *code, *values]:
                    client.call(*command)
            return True

        eventually("the values of the case", is_stored)

    def findings(self, node: Node, case: SizedCase) -> list[str]:
        prompt_clients.send(node, case)
        logs = self.home.glob("node-*.log")
        before, self.found = self.found, sum(log.read_bytes().count(FINDING) for log in logs)
        return [f"{node.name}: {case.text[:200]}"] * (self.found > before)

    def cases(self, is_selected: Callable[[str], bool]) -> list[SizedCase]:
        found = sized_calls.discover(self.owner, is_selected)
        main = (call for calls in found.values() for call in calls if call.is_main)
        every = (case for call in main for case in cases(call) if case.form.clients == 1)
        sized = (case for case in every if case.size in SIZES)
        return [
            replace(case, size=SIZES[case.size])
            for case in sized
            if (case.form.on_all_keys if case.size is MEDIUM else case.form == ALONE)
        ]


def test_permits(binary: str, fast_home: Path, is_exhaustive: bool) -> None:
    with Audited(binary, fast_home / "discovery", [1]) as node:
        by_values = defaultdict(list)
        for case in node.cases(lambda row: row not in LEFT_OUT):
            by_values[case.call.kind, case.size].append(case)
    findings, count = [], 0
    with Audited(binary, fast_home / "shards", [2, 1]) as shards:
        for group in by_values.values():
            is_stored = False
            for case in sorted(group, key=lambda case: case.call.writes):
                for node in shards.nodes if is_exhaustive else [shards.nodes[case.rank % 3]]:
                    if not is_stored:
                        shards.store(case)
                    findings += shards.findings(node, case)
                    is_stored, count = not case.call.writes, count + 1
        print(f"{count} cases", shards.logs(), sep="\n")
    assert count > 500 and not findings, "\n".join(findings)


def test_a_reply_before_its_permit_is_noticed(binary: str, fast_home: Path) -> None:
    class Planted(Audited):
        flags = ("--plant", "unpermitted-reply")

    with Planted(binary, fast_home / "node", [1]) as node:
        every = node.cases(lambda row: row == "grpc.get")
        case = next(it for it in every if (it.call.kind, it.size) == ("hash", SIZES[LONG]))
        node.store(case)
        assert node.findings(node.owner, case)
