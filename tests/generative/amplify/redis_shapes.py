"""Discovers the argument shapes that the server accepts for a row.

1. Bases: lists of `1`, in which a search replaces arguments while the error changes.
2. Options: each keyword, inserted into a base with some arguments.
3. Widening: each argument gets the value with the most effect, such as `0 -1` for a range.
4. Repeats: the groups of arguments that a shape accepts many times.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from fixtures import KEYSPACE, KINDS, MISSING_KEY, STRING
from redis_rows import Arguments, Row, examples, keywords
from redis_trials import Trials

ONE, NONSENSE = b"1", b"zzz"
#: Cases replace these counts by larger ones.
COUNTS = (b"1000", b"-1000")
TEXTS = [b"#", b"*"]
VALUES = [*TEXTS, b">", b"0", *COUNTS, b"-1", b"$", b"i64"]
RANGES = [(b"0", b"-1"), (b"-", b"+"), (b"+", b"-"), (b"-inf", b"+inf"), (b"+inf", b"-inf")]
AREA = (COUNTS[0], COUNTS[0])
#: How many arguments a base may have beyond the arity, and how many an option may have.
EXTRA_ARGUMENTS, OPTION_ARGUMENTS = 5, 3
SEARCH_DEPTH, SEARCH_WIDTH = 4, 8


@dataclass(frozen=True)
class Repeat:
    """Groups of arguments that may be repeated, and the argument that counts them."""

    spans: tuple[range, ...]
    counter: int | None = None
    #: Whether the effect grows with the repeats. That of a repeated flag does not.
    adds_up: bool = False

    def apply(self, arguments: tuple, count: int, distinct: tuple[int, ...] = ()) -> tuple:
        """Repeats the groups. The arguments at the indexes `distinct` count up from 1."""
        result = list(arguments)
        if self.counter is not None:
            result[self.counter] = b"%d" % count
        for span in reversed(self.spans):
            result[span.start : span.stop] = [
                b"%d" % number if at in distinct else arguments[at]
                for number in range(1, count + 1)
                for at in span
            ]
        return tuple(result)


@dataclass(frozen=True)
class Shape:
    """Accepted arguments of a row."""

    arguments: Arguments
    effect: int = 0
    #: The indexes of the arguments that no earlier shape has: all of a base, or those of an option.
    own: range = range(0)
    is_option: bool = False
    #: The indexes of keys, of other arguments that take any text, and of numbers.
    keys: tuple[int, ...] = ()
    texts: tuple[int, ...] = ()
    numbers: tuple[int, ...] = ()
    repeats: tuple[Repeat, ...] = ()


def put(arguments: tuple, at: int, *values) -> tuple:
    return (*arguments[:at], *values, *arguments[at + len(values) :])


def is_wrong_type(error: bytes | None) -> bool:
    return bool(error) and error.startswith(b"WRONGTYPE")


def is_other_error(error: bytes | None, word: bytes, usual: bytes) -> bool:
    """Whether the error for a word differs from that for nonsense, apart from naming the word."""
    return bool(error) and error.upper() != usual.upper().replace(NONSENSE.upper(), word)


class Discovery:
    """Finds the shapes of one row."""

    def __init__(self, trials: Trials, special: list[bytes]):
        self.trials, self.row = trials, trials.row
        self.keywords = sorted({*keywords(self.row.words[0]), *self.row.usage})
        self.words = [*VALUES, *special, *self.keywords]
        self.special = special
        self.options: list[tuple[Arguments, range]] | None = None

    def shapes(self) -> dict[str, list[Shape]]:
        """The shapes for each kind of value that the row accepts under key `1`."""
        found, bases = {}, []
        # Commands on streams need the most state, so the search starts there.
        kinds = [kind for kind in KINDS if kind.group == self.row.group]
        kinds = kinds or [kind for kind in KINDS if kind.group is None and kind is not KEYSPACE]
        for kind in sorted(kinds, key=lambda kind: kind.name != "stream"):
            self.trials.kind = kind.name
            bases = self.search(bases or plain(self.row)) or bases
            if not bases and kind is STRING:
                break
            accepted = self.accepted(bases)
            if not accepted:
                continue
            # A script does not touch its keys.
            if self.row.group == "scripting" or not self.trials.key_slots(accepted[-1]):
                self.trials.kind = KEYSPACE.name
                return {KEYSPACE.name: self.complete(accepted)}
            found[kind.name] = self.complete(accepted)
        return found

    def accepted(self, candidates: list[Arguments]) -> list[Arguments]:
        outcomes = self.trials(candidates)
        return [one for one, out in zip(candidates, outcomes, strict=True) if not out.error]

    def search(self, starts: list[Arguments]) -> list[Arguments]:
        """The bases: arguments that are accepted, or refused only for the type of the key."""
        level = [(one, b"") for one in starts]
        for depth in range(SEARCH_DEPTH + 1):
            outcomes = self.trials([one for one, _ in level])
            tried = [(*step, out.error) for step, out in zip(level, outcomes, strict=True)]
            goals = [one for one, _, error in tried if not error or is_wrong_type(error)]
            if goals:
                return self.distinct_bases(goals)
            # Another error than before the replacement means that the parser came further.
            news = {(error, len(one)): one for one, old, error in tried[::-1] if error != old}
            news = [(one, error) for (error, _), one in news.items()]
            level = [
                (changed, error)
                for one, error in sorted(news, key=lambda new: len(new[0]))[:SEARCH_WIDTH]
                for changed in self.replacements(one)
            ]
            if depth == 1:
                level += [(one, b"") for one in examples(self.row, self.words)]
                # An error that repeats an unknown option hides the known one among the others.
                level += [((word, one), b"") for word in self.row.usage for one in self.special]
        return []

    def replacements(self, arguments: Arguments) -> Iterator[Arguments]:
        keys = self.trials.key_slots(arguments)
        free = [at for at, word in enumerate(arguments) if word == ONE and at not in keys]
        free = free or [at for at, word in enumerate(arguments) if word in self.keywords]
        for at in free:
            yield from (put(arguments, at, word) for word in [NONSENSE, *self.words])
            if at + 1 in free:
                yield from (put(arguments, at, *pair) for pair in RANGES)
                yield from (put(arguments, at, word, word) for word in self.keywords)
        # Last, because a base with key `1` is better.
        yield from (put(arguments, at, MISSING_KEY) for at in keys[::-1])

    def distinct_bases(self, goals: list[Arguments]) -> list[Arguments]:
        """The shortest goal for each keyword, and the longest one if there is a limit."""
        known = set(goals)
        goals = [
            one
            for one in sorted(goals, key=len)
            if not any(
                word not in (ONE, NONSENSE) and put(one, at, NONSENSE) in known
                for at, word in enumerate(one)
            )
        ]
        by_keywords = {}
        for one in goals:
            by_keywords.setdefault(frozenset(one) & frozenset(self.keywords), one)
        bases = [one for one in by_keywords.values() if len(one) == len(goals[0])][:8]
        longest = goals[-1]
        if set(longest) == {ONE} and len(bases[0]) < len(longest):
            longer = self.trials([(ONE,) * (len(longest) + more) for more in (6, 12)])
            if all(out.error and not is_wrong_type(out.error) for out in longer):
                bases.append(longest)
            elif not bases[0]:
                bases.append(goals[1])
        return bases

    def find_options(self, base: Arguments) -> list[tuple[Arguments, range]]:
        """The base with each keyword that it accepts, and the indexes of that option."""
        found: dict[bytes, tuple[Arguments, range]] = {}
        keys = len(self.trials.key_slots(base))
        for count in range(OPTION_ARGUMENTS + 1):
            for at in range(len(base), -1, -1):
                own = range(at, at + count + 1)
                template = (*base[:at], NONSENSE, *(ONE,) * count, *base[at:])
                if 2 < at < len(base) - 3 or not (usual := self.trials([template])[0]).error:
                    continue
                words = [word for word in self.keywords if word not in found and word not in base]
                tried = [put(template, at, word) for word in words]
                for word, one, out in zip(words, tried, self.trials(tried), strict=True):
                    if is_wrong_type(out.error) and not is_wrong_type(usual.error):
                        pass
                    elif is_other_error(out.error, word, usual.error) and at == len(base):
                        # The keyword is known, but its arguments are wrong.
                        values = [put(one, at + 1, value) for value in self.words] if count else []
                        one = next(iter(self.accepted(values)), None)
                    elif out.error:
                        continue
                    # Otherwise the keyword has only pushed other arguments among the keys.
                    if one and len(self.trials.key_slots(one)) <= keys:
                        found[word] = (one, own)
        return list(found.values())

    def complete(self, bases: list[Arguments]) -> list[Shape]:
        shapes = [self.shape(self.widen(one), range(len(one))) for one in bases]
        if self.options is None:
            self.options = self.find_options(bases[-1]) if self.row.is_variadic else []
        wide = shapes[-1].arguments
        for one, own in self.options:
            # An option may change the meaning of the base's arguments, as BYSCORE does.
            starts = [(*wide[: own.start], *one[own.start : own.stop], *wide[own.start :]), one]
            if best := self.most_effective(starts):
                shapes.append(self.shape(self.widen(best), own, is_option=True))
        return shapes

    def widen(self, arguments: Arguments) -> Arguments:
        keys = self.trials.key_slots(arguments)
        texts = self.text_slots(arguments, keys)
        while True:
            free = [at for at, word in enumerate(arguments) if word == ONE and at not in keys]
            tried = [arguments]
            for at in free:
                if at + 1 in free and at not in texts and at + 1 not in texts:
                    tried += [put(arguments, at, *pair) for pair in [*RANGES, AREA]]
            for at in free:
                tried += [put(arguments, at, one) for one in (TEXTS if at in texts else VALUES)]
            best = self.most_effective(tried) if free else None
            if best in (arguments, None):
                return arguments
            arguments = best

    def most_effective(self, candidates: list[Arguments]) -> Arguments | None:
        """The first accepted candidate with the most effect."""
        effects = [-1 if out.error else out.effect for out in self.trials(candidates)]
        return candidates[effects.index(max(effects))] if max(effects) >= 0 else None

    def text_slots(self, arguments: Arguments, keys: tuple[int, ...]) -> tuple[int, ...]:
        slots = [at for at, word in enumerate(arguments) if word not in self.keywords]
        slots = [at for at in slots if at not in keys]
        outcomes = self.trials([put(arguments, at, NONSENSE) for at in slots])
        return tuple(at for at, out in zip(slots, outcomes, strict=True) if not out.error)

    def shape(self, arguments: Arguments, own: range, is_option: bool = False) -> Shape:
        keys = self.trials.key_slots(arguments)
        texts = self.text_slots(arguments, keys)
        digits = (at for at, word in enumerate(arguments) if word.lstrip(b"-").isdigit())
        numbers = tuple(at for at in digits if at not in keys + texts)
        effect = self.trials([arguments])[0].effect
        repeats = self.repeats(arguments, own, numbers, effect)
        return Shape(arguments, effect, own, is_option, keys, texts, numbers, repeats)

    def repeats(self, arguments: Arguments, own: range, numbers: tuple, effect: int) -> tuple:
        spans = [
            range(stop - length, stop)
            for length in range(1, 5)
            for stop in range(own.stop, own.start + length - 1, -1)
        ]
        tried = [Repeat((span,)) for span in spans]
        # A number of keys or fields precedes them.
        tried += [Repeat((span,), span.start - 1) for span in spans if span.start - 1 in numbers]
        if len(own) >= 2:
            # Some keys, and then as many IDs.
            tried.append(Repeat((spans[1], spans[0])))
        tried = [
            one
            for one in tried
            if not all(arguments[at] in self.keywords for at in one.spans[0])  # No flags.
        ]
        # Two counts, because an odd number of repeats of one argument looks like pairs.
        outcomes = self.trials([one.apply(arguments, count) for one in tried for count in (6, 7)])
        found, seen = [], set()
        for one, six, seven in zip(tried, outcomes[::2], outcomes[1::2], strict=True):
            slots = {at for span in one.spans for at in span}
            sent = one.apply(arguments, 6)
            overlaps = any(slots & set(other.spans[-1]) for other in found)
            if not (six.error or seven.error or overlaps or sent in seen):
                found.append(Repeat(one.spans, one.counter, seven.effect > effect))
            seen.add(sent)
        return tuple(found)


def plain(row: Row) -> list[Arguments]:
    """The row with `1` for each argument, at each length that the search tries."""
    most = row.least + (EXTRA_ARGUMENTS if row.is_variadic else 0)
    return [(ONE,) * length for length in range(row.least, most + 1)]


def refused(row: Row) -> Shape:
    """The shape of a row that accepts none."""
    arguments = (ONE,) * max(row.least, row.is_variadic)
    slots = range(len(arguments))
    repeats = (Repeat((slots[-1:],)),) if row.is_variadic else ()
    return Shape(arguments, own=slots, texts=tuple(slots), repeats=repeats)
