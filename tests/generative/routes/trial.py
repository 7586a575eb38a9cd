"""Runs one case on Larder and on Redis, and judges it by two rules.

1. The replies and the stored data are those of Redis, so all routes agree. Redis gets the plain
   commands, without those that Larder has rightly refused. Evictions and expiry suspend this rule.
2. After an error that aborts, none of the transaction's writes has happened.
"""

import itertools
import random
import re
from contextlib import closing

import forms
from differences import LIST_SEARCHES, MOST_SEARCHES, OWN_LIMITS, comparable, for_redis, through_lua
from findings import Finding, first_difference
from forms import FORMS, Outcome, exchange
from harness.resp import Client, ReplyError
from loads import KEY_BYTES, LOADS, MARGIN, REPLY_BYTES, VALUE_BYTES, WRITE_BYTES, WRITE_COUNT, Work
from pairs import Case
from places import Topology
from sized_calls import Call
from stored import contents, sample

#: A busy machine can cause these errors, so the case runs again.
PASSING = re.compile(r"^(TRYAGAIN|MASTERDOWN|LOADING|OUTCOMEUNKNOWN)|ran longer|ask for less")
LUA_MEMORY = re.compile(r"not enough memory|the script needs more than")
REMOVALS = re.compile(r"(get|h|x)?del|unlink|[lsz]rem.*|b?[lrsz]m?pop(min|max)?|[lx]trim")
#: `default` keeps 1/16 of the total max memory, so a full keyspace needs so many bytes.
LEAST_BYTES = 480_000
FILLER = b"f" * 60_000
NUMBERS = itertools.count()


class Inconclusive(Finding):
    """An error that a busy machine can cause."""


def bytes_of(part: object) -> int:
    if isinstance(part, list):
        return sum(len(one) if type(one) is bytes else bytes_of(one) for one in part)
    return len(part) if isinstance(part, bytes) else 0


def errors_in(replies: list) -> list[ReplyError]:
    return [reply for reply in replies if isinstance(reply, ReplyError)]


def must(client: Client, commands: list[list]) -> list:
    replies = exchange(client, commands)
    for error in errors_in(replies):
        raise error
    return replies


class Trial:
    def __init__(self, case: Case, call: Call, nodes: Topology, own: Client, redis: Client) -> None:
        self.case, self.call, self.nodes, self.own, self.redis = case, call, nodes, own, redis
        self.form, self.load = FORMS[case.form], LOADS[case.load]
        self.rng = random.Random(case.name)
        self.tag = tag = b"{%d}" % self.rng.randrange(10)
        self.work = work = Work(call, tag, bool(self.form.script))
        self.load.build(work, self.load.amount)
        self.markers = debit, credit, _ = [tag + b"debit", tag + b"credit", tag + b"neighbour"]
        self.setup = [*work.setup, ["MSET", *(w for key in self.markers for w in (key, 50))]]
        self.commands = [[b"DECR", debit], *work.commands, [b"INCR", credit]]
        self.keys = self.markers + [key for key in sample([*work.keys]) if len(key) <= KEY_BYTES]
        self.evicts = case.state in ("evicting", "half")
        self.loses_keys = self.evicts or case.state == "expiring"
        self.fillers = 0

    def run(self) -> str:
        """Returns what has happened, or raises a finding."""
        self.nodes.make_room()
        for client in self.own, self.redis:
            must(client, [["FLUSHDB"], *self.setup])
        outcome = self.send()
        errors = errors_in([outcome.abort, *outcome.replies, *outcome.neighbours])
        passing = [error for error in errors if PASSING.search(str(error))]
        if any(str(error).startswith("OUTCOMEUNKNOWN") for error in passing):
            raise Inconclusive("no result", passing[0])
        self.stored = contents(self.own, self.keys)
        if not passing:
            self.check_neighbours(outcome.neighbours)
        self.redis.call("INCRBY", self.markers[2], sum(type(n) is int for n in outcome.neighbours))
        if outcome.abort:
            self.check_unchanged(outcome.abort)
        elif self.form.is_atomic:
            self.check_nothing_aborts(outcome)
        if passing:
            raise Inconclusive("no result", passing[0])
        # Redis has no fillers.
        if self.loses_keys or self.fillers and self.call.row in ("dbsize", "keys"):
            self.check_markers(outcome)
        elif outcome.abort:
            self.check_abort(outcome.abort, outcome.is_unqueued)
        else:
            self.compare(outcome)
        if errors:
            return f"{'aborted' if outcome.abort else 'an error'}: {str(errors[0])[:60]}"
        has_evicted = self.evicts and self.own.call("DBSIZE") < self.fillers + len(self.stored)
        return "done, with evictions" if has_evicted else "done"

    def send(self) -> Outcome:
        nodes, node = self.nodes, self.nodes.node_at(self.case.place)
        with closing(nodes.connect(nodes.other if node is nodes.owner else nodes.owner)) as loader:
            code = forms.load_code(self.form, loader, b"f%d" % next(NUMBERS))
        if self.evicts or self.case.state == "noeviction":
            self.fill()
        if self.case.place == "started":
            nodes.restart(node)
        with closing(nodes.connect(node)) as client:
            if self.form.script and self.case.place != "started" and self.rng.random() < 0.5:
                client.call(*code, 1, self.markers[0])  # Now the node knows the code.
            if self.case.state == "expiring":
                longest_ms = 100 if self.load.is_heavy else 4
                ttls = [["PEXPIRE", key, self.rng.randint(1, longest_ms)] for key in self.keys[3:]]
                must(self.own, ttls)
            return forms.send(self.form, client, code, self.commands, self.markers[2])

    def fill(self) -> None:
        """Adds older keys than those of the case, and leaves 100 bytes free."""
        used = self.nodes.used_bytes()
        wanted = {"evicting": 2 * used + 3 * bytes_of(self.commands), "half": used}
        wanted = max(wanted.get(self.case.state, 0), LEAST_BYTES - used)
        count, rest = divmod(wanted, len(FILLER) + 120)
        last, *keys = (b"%sfiller%d" % (self.tag, n) for n in range(count + 1))
        fill = [["SET", last, FILLER], *(["COPY", last, key] for key in keys)]
        must(self.own, [["FLUSHDB"], *fill, ["SET", last, FILLER[:rest]], *self.setup])
        self.fillers = count + 1
        self.nodes.leave_free(self.own, 100, self.evicts)

    def check_neighbours(self, replies: list) -> None:
        for error in errors_in(replies):
            raise Finding("a neighbour in the pipeline fails", error)
        if not self.evicts and replies != [51, 52][: len(replies)]:
            raise Finding("a neighbour in the pipeline has a wrong reply", detail=str(replies))

    def check_unchanged(self, abort: ReplyError) -> None:
        expected = contents(self.redis, self.keys)
        if self.evicts:
            expected[self.markers[2]] = self.stored.get(self.markers[2])
        if self.loses_keys:
            expected = {key: one for key, one in expected.items() if key in self.stored}
        if self.case.state == "expiring":
            for key in expected.keys() - self.markers:
                expected[key][1] = "TTL"
        self.check_stored(expected, "written in spite of an abort", abort)

    def check_stored(self, expected: dict, kind: str, cause: object) -> None:
        if self.stored != expected:
            raise Finding(kind, cause, first_difference(self.stored, expected))
        if not self.loses_keys:
            counts = self.own.call("DBSIZE") - self.fillers, self.redis.call("DBSIZE")
            if counts[0] != counts[1]:
                raise Finding(kind, cause, "DBSIZE" + first_difference(*counts))

    def check_nothing_aborts(self, outcome: Outcome) -> None:
        """The replies of a committed transaction have no error that should have aborted it."""
        for error in errors_in(outcome.replies):
            aborts = re.search("^OOM|^TRYAGAIN|^MASTERDOWN|nothing .*applied", str(error))
            if aborts or outcome.script_error:
                raise Finding("committed in part", error)

    def check_markers(self, outcome: Outcome) -> None:
        """The writes around the call are stored as they were replied, unless they were evicted."""
        replies = outcome.replies[:1] + outcome.replies[-1:]
        for key, reply in zip(self.markers, replies, strict=False):
            stored = self.stored.get(key, [None])[-1]
            if stored != str(reply).encode() and (stored or not self.evicts):
                raise Finding("a write beside the call is lost", detail=f"{reply}, but {stored}")

    def exceeds_lua(self, error: ReplyError) -> bool:
        """Whether the error is that of Lua's 16 MiB, and the script holds about half as much."""
        return bool(self.load.is_extreme and LUA_MEMORY.search(str(error)))

    def lacks_room(self, error: ReplyError) -> bool:
        may_grow = self.call.writes and not REMOVALS.fullmatch(self.call.row)
        return self.case.state == "noeviction" and may_grow and str(error).startswith("OOM")

    def exceeds_total(self, commands: list[list]) -> bool:
        """Whether the commands together exceed the bytes or the count of a write, or a reply."""
        if bytes_of(commands) > WRITE_BYTES:
            return True
        # A script gets all commands as its arguments.
        arguments = (sum if self.form.script else max)(len(command) + 1 for command in commands)
        if arguments > 2 * WRITE_COUNT:
            return True
        if len(commands) < len(self.work.commands):
            return False
        most_bytes = WRITE_BYTES if "STORE" in self.call.text else REPLY_BYTES
        return len(self.work.keys) > WRITE_COUNT or self.load.amount > most_bytes

    def exceeds_own_limit(self, error: ReplyError) -> bool:
        """Whether a key or a value is too long, also after the command has added to it."""
        if self.load.family == "key":
            return self.load.amount > KEY_BYTES
        if self.load.family == "member":
            return False
        longest = self.longest()
        if self.call.row == "append":
            longest = bytes_of([self.work.setup[:1], self.work.commands[:1]])
        elif (self.call.row, self.load.family) == ("xadd", "bytes"):
            longest = bytes_of(self.work.commands[:1])  # All fields of an entry are one value.
        if longest + 1000 * (self.call.row == "setrange") > VALUE_BYTES:
            return True
        return any(
            longest > length and re.fullmatch(rows, self.call.row) and re.search(text, str(error))
            for rows, text, length in OWN_LIMITS
        )

    def longest(self) -> int:
        first = self.work.setup[:1] + self.work.commands[:1]
        return max(bytes_of(word) for command in first for word in command[:20])

    def check_abort(self, abort: ReplyError, is_unqueued: bool) -> None:
        if self.lacks_room(abort) or self.exceeds_lua(abort) or self.exceeds_total(self.commands):
            return
        if self.call.row in LIST_SEARCHES and len(self.work.commands) > MOST_SEARCHES:
            return
        if self.exceeds_own_limit(abort):
            if is_unqueued and not self.form.script and self.longest() > VALUE_BYTES:
                return
            raise Finding("one command's error aborts", abort)
        raise Finding("refused within the limits", abort)

    def is_rightly_refused(self, command: list, reply: object) -> bool:
        if not isinstance(reply, ReplyError) or command[-1] in self.markers:
            return False
        if not self.form.is_atomic and (self.lacks_room(reply) or self.exceeds_total([command])):
            return True
        return self.exceeds_own_limit(reply)

    def compare(self, outcome: Outcome) -> None:
        replied = zip(self.commands, outcome.replies, strict=True)
        accepted = [pair for pair in replied if not self.is_rightly_refused(*pair)]
        groups = [for_redis(*pair) for pair in accepted]
        # In a transaction, no command blocks.
        sent = [["MULTI"], *(command for group in groups for command in group), ["EXEC"]]
        replies = iter(must(self.redis, sent)[-1])
        for (command, reply), group in zip(accepted, groups, strict=True):
            expected, *_ = itertools.islice(replies, len(group))
            if reply == expected:
                continue
            expected = through_lua(expected) if self.form.script else expected
            ours, theirs = comparable(command, reply), comparable(command, expected)
            if ours != theirs:
                if isinstance(reply, ReplyError):
                    kind = "committed in part" if self.form.is_atomic else None
                    raise Finding(kind or "refused within the limits", reply)
                theirs = expected if isinstance(expected, ReplyError) else theirs
                raise Finding("another reply", self.call.row, first_difference(ours, theirs))
        self.check_stored(contents(self.redis, self.keys), "other stored data", self.call.row)
        self.check_totals(outcome)
        is_too_long = self.work.key_length > KEY_BYTES or self.longest() > VALUE_BYTES
        if self.case.state == "room" and len(self.work.commands) == 1:
            if is_too_long or len(accepted) < 3:
                self.compare_alone(outcome.replies[1])

    def check_totals(self, outcome: Outcome) -> None:
        """No route takes more than the others."""
        if self.load.family == "argument" and self.load.amount > VALUE_BYTES + KEY_BYTES:
            if bytes_of([*self.stored.values()]) >= self.load.amount:
                raise Finding("accepted beyond a limit", "the bytes of a value")
        if not self.form.is_atomic and len(self.work.commands) > 1:
            return
        if self.load.family == "reply" and bytes_of(outcome.replies) > REPLY_BYTES + MARGIN:
            raise Finding("accepted beyond a limit", "the bytes of a reply")
        if self.load.family in ("bytes", "values"):
            if bytes_of([*self.stored.values()]) > WRITE_BYTES + MARGIN:
                raise Finding("accepted beyond a limit", "the bytes of a write")
        if self.load.count > WRITE_COUNT and self.redis.call("DBSIZE") > WRITE_COUNT + 3:
            raise Finding("accepted beyond a limit", "the keys of a write")

    def compare_alone(self, reply: object) -> None:
        """Beyond a limit, Redis is no reference. The lone command on the leader is."""
        must(self.own, [["FLUSHDB"], *self.setup])
        (command,) = self.work.commands
        (alone,) = self.own.pipeline([command])
        if isinstance(alone, ReplyError) and PASSING.search(str(alone)):
            raise alone
        if comparable(command, reply) != comparable(command, alone):
            cause = next(iter(errors_in([reply, alone])), self.call.row)
            raise Finding("another reply than alone", cause, first_difference(reply, alone))
