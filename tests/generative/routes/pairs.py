"""The seeded list of cases, which covers all pairs of values of the dimensions."""

import itertools
import random
import re
from collections.abc import Iterator
from typing import NamedTuple

from forms import FORMS
from loads import LOADS, Load, has_key
from places import PLACES, ROUTES_OFF
from sized_calls import Call

#: In `half`, the keyspace evicts, and the stored value has nearly half of it.
STATES = ("room", "evicting", "half", "noeviction", "expiring")
#: The cases that no pair needs elsewhere avoid restarts and delays. Heavy ones avoid replication.
FAST_PLACES = ("numbered", "shard", "spread", "leader", "follower")
#: Each typical call of these loads runs in these states, in these forms.
TRIPLES = (
    ("argument-263644", ("half", "noeviction"), tuple(FORMS)),
    ("backlog-6000000", ("room",), ("multi", "multi-pipelined")),
    ("member-4195304", ("room",), ("alone",)),
    ("bytes-6000000", ("room",), ("alone",)),
    ("arguments-10003", ("room",), ("alone",)),
)
#: Calls that reach a limit in a way of their own, each with its load and form.
SPECIAL = (
    ("SORT .* STORE .*", "backlog-6000000", "alone"),
    ("SUNIONSTORE .*", "backlog-9000000", "fcall"),
    ("ZINCRBY .*<value>", "values-6000000", "multi"),
    ("ZREM .*<value>", "argument-4202496", "eval"),
    ("(LCS|PFCOUNT) <key> <key>", "key-4097", "eval"),
)
LOAD, FORM, PLACE, STATE, ROUTES = range(5)
Pair = tuple[tuple[int, str], tuple[int, str]]


class Case(NamedTuple):
    call: str
    load: str
    form: str
    place: str
    state: str
    routes: str

    @property
    def name(self) -> str:
        return "/".join(self)


def dimensions(is_exhaustive: bool) -> list[list[str]]:
    loads = [name for name, load in LOADS.items() if load.is_short or is_exhaustive]
    return [loads, list(FORMS), list(PLACES), list(STATES), list(ROUTES_OFF)]


def all_pairs(values: list[list[str]]) -> set[Pair]:
    numbered = [[(at, one) for one in dimension] for at, dimension in enumerate(values)]
    return {pair for two in itertools.combinations(numbered, 2) for pair in itertools.product(*two)}


def pairs_of(values: tuple[str, ...]) -> set[Pair]:
    """Only a case with room compares everything, so a load needs one in each form."""
    pairs = set(itertools.combinations(enumerate(values), 2))
    if values[STATE] != "room":
        pairs.remove(((LOAD, values[LOAD]), (FORM, values[FORM])))
    return pairs


def fast_places(load: Load) -> tuple[str, ...]:
    return FAST_PLACES[:2] if load.is_heavy else FAST_PLACES


def covering(values: list[list[str]], rng: random.Random) -> Iterator[tuple[str, ...]]:
    """For each missing pair, the best of some random cases that have it."""
    missing = all_pairs(values)
    order = sorted(missing)
    rng.shuffle(order)

    def worth(case: tuple[str, ...]) -> tuple[int, bool]:
        return len(pairs_of(case) & missing), case[PLACE] in fast_places(LOADS[case[LOAD]])

    for pair in sorted(order, key=lambda pair: (pair[0][0], pair[1][0] not in (FORM, STATE))):
        if pair in missing:
            fixed = dict(pair) | ({STATE: "room"} if pair[1][0] == FORM else {})
            tried = (
                tuple(fixed.get(at) or rng.choice(one) for at, one in enumerate(values))
                for _ in range(25)
            )
            best = max(tried, key=worth)
            missing -= pairs_of(best)
            yield best


def plan(calls: dict[str, Call], seed: int, is_exhaustive: bool) -> list[Case]:
    rng, values = random.Random(seed), dimensions(is_exhaustive)
    taken: dict[str, dict[str, list[str]]] = {load: {} for load in values[LOAD]}
    typical: dict[str, list[str]] = {load: [] for load in values[LOAD]}
    for load, (name, call) in itertools.product(values[LOAD], calls.items()):
        if LOADS[load].takes(call):
            taken[load].setdefault(call.row, []).append(name)
            if re.fullmatch(LOADS[load].typical, call.text):
                typical[load].append(name)

    def anywhere(call: str, load: str, form: str = "", state: str = "room") -> Case:
        # A spread keyspace refuses most forms of a command without keys.
        places = fast_places(LOADS[load]) if has_key(calls[call]) else ("leader", "shard")
        form, routes = form or rng.choice(values[FORM]), rng.choice(values[ROUTES])
        return Case(call, load, form, rng.choice(places), state, routes)

    cases = [Case(rng.choice(typical[one[LOAD]]), *one) for one in list(covering(values, rng))]
    for load, states, forms in TRIPLES:
        for call, state, form in itertools.product(typical[load], states, forms):
            cases.append(anywhere(call, load, form, state)._replace(routes="all-routes"))
    for (text, load, form), call in itertools.product(SPECIAL, calls):
        if re.fullmatch(text, calls[call].text):
            cases.append(Case(call, load, form, "leader", "room", "all-routes"))
    # Some routes need a certain form in a certain place.
    for form, place in itertools.product(FORMS, PLACES):
        call = taken["small-1"]["incr"][0]
        cases.append(Case(call, "small-1", form, place, "room", "all-routes"))
    for call in calls:
        for form in FORMS if is_exhaustive and calls[call].is_main else [""]:
            cases.append(anywhere(call, rng.choice(["small-1", "small-8"]), form))
    for load, rows in taken.items() if is_exhaustive else []:
        chosen = [rng.choice(names) for names in rows.values()]
        if LOADS[load].count > 4000:
            chosen = rng.sample(chosen, min(len(chosen), 400_000 // LOADS[load].count))
        cases += [anywhere(call, load) for call in chosen]
    for call, state in itertools.product(calls, STATES[1:] if is_exhaustive else []):
        if calls[call].writes:
            cases.append(anywhere(call, "small-1", state=state))
    missing = all_pairs(values).difference(*(pairs_of(case[1:]) for case in cases))
    assert not missing, f"no case has the pairs {sorted(missing)[:5]}"
    return list(dict.fromkeys(cases))
