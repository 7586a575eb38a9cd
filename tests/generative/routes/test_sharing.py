"""Each small write of 64 clients shares its sync with at least 15 others, in every form.

The calls come from the table of commands, so a new command has its cases. The clients use a
follower, which is stopped while they send, so that all their writes wait at the same time.
`--cases="WORD..."` selects the cases with all these words in their name.
"""

import os
import re
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from urllib.request import urlopen

import pytest
from calls import discover
from forms import SCRIPT
from harness.installation import Installation, Node
from harness.resp import Client, ReplyError
from loads import Work
from sized_calls import Call
from sized_values import SMALL

pytestmark = pytest.mark.optimized

CLIENTS, SHARING, DEPTH = 64, 16, 8
#: A busy host can divide the writes of one attempt, but a wrong estimate divides those of all.
ATTEMPTS = 5
MULTI, EXEC = ["MULTI"], ["EXEC"]

#: What a client sends, from its commands and a key of its own.
Form = Callable[[list[list], bytes], list[list]]
FORMS_OF_WRITES: dict[str, Form] = {
    "alone": lambda calls, _: calls[:1],
    "pipeline": lambda calls, _: calls,
    "multi": lambda calls, _: [MULTI, calls[0], EXEC],
    "script": lambda calls, key: [["EVAL", SCRIPT, 1, key, len(calls[0]), *calls[0]]],
}
FORMS_OF_READS: dict[str, Form] = {
    "beside-a-write": lambda calls, key: [MULTI, ["INCR", key], calls[0], EXEC],
    "pipelined-beside-writes": lambda calls, key: [
        one for call in calls for one in (MULTI, ["INCR", key], call, EXEC)
    ],
}


@dataclass
class Cluster:
    leader: Node
    follower: Node
    clients: list[Client]

    def syncs(self) -> int:
        with urlopen(f"http://{self.leader.endpoint('http')}/metrics", timeout=30) as page:
            return int(re.search(rb"^larder_log_sync_total (\d+)", page.read(), re.MULTILINE)[1])

    def syncs_of(self, call: Call, form: Form, depth: int) -> int:
        """The syncs for one request of each client. Each call has its own keys."""
        setup, requests = [["FLUSHALL"]], []
        for number in range(CLIENTS):
            work = Work(call, b"{%d}" % number, is_script=False)
            for nth in range(depth):
                work.store(SMALL, nth)
            setup += work.setup
            calls = [work.words(SMALL, nth) for nth in range(depth)]
            requests.append(form(calls, work.key(depth)))
        self.clients[0].pipeline(setup)
        before = self.syncs()
        os.kill(self.follower.pid, signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, self.follower.pid, os.WSTOPPED)
            for client, request in zip(self.clients, requests, strict=True):
                client.send(*request)
        finally:
            os.kill(self.follower.pid, signal.SIGCONT)
        for client, request in zip(self.clients, requests, strict=True):
            replies = [client.read() for _ in request]
            assert not isinstance(replies[-1], ReplyError), (request, replies)
        return self.syncs() - before


def cases(calls: dict[str, Call]) -> Iterator[tuple[str, Call, Form]]:
    for name, call in calls.items():
        if call.is_main:
            forms = FORMS_OF_WRITES if call.writes else FORMS_OF_READS
            yield from ((f"{name} {label}", call, form) for label, form in forms.items())


def test_small_writes_share_syncs(binary, tmp_path, pytestconfig):
    words, slow = pytestconfig.option.cases.split(), []
    calls = discover(binary, tmp_path / "discovery", set())
    chosen = [case for case in cases(calls) if all(word in case[0] for word in words)]
    assert chosen or words
    with Installation(binary, tmp_path / "nodes", [3]) as nodes:
        clients = [Client(nodes.other.address()) for _ in range(CLIENTS)]
        cluster = Cluster(nodes.owner, nodes.other, clients)
        for name, call, form in chosen:
            depth = DEPTH if "pipeline" in name else 1
            # A command that may block begins only after the one before it.
            blocks = re.match(r"b[lrz]", call.row) or b"BLOCK" in call.template
            most, counts = CLIENTS // SHARING * (depth if blocks else 1), []
            while len(counts) < ATTEMPTS and all(count > most for count in counts):
                counts.append(cluster.syncs_of(call, form, depth))
            if counts[-1] > most:
                slow.append(f"{name} ({call.text}): {counts} syncs")
    print(f"{len(chosen)} cases")
    assert not slow, "\n".join(slow)
