"""Finds the functions that a script can reach, the arguments that they accept, and their cases.

A description is the script itself, for EVAL_RO without keys.
"""

import itertools
from collections.abc import Callable, Iterator

from case import MIDDLE_SIZE, Case
from harness.resp import Client, request
from traffic import RedisTraffic

WALK = """
local names, seen = {}, {}
local function walk(prefix, library)
    seen[library] = true
    for name, value in pairs(library) do
        if type(value) == 'function' then names[#names + 1] = prefix .. name end
        if type(value) == 'table' and not seen[value] then walk(prefix .. name .. '.', value) end
    end
end
walk('redis.', redis)
walk('', _G)
return names
"""
#: What the expressions below use.
HELPERS = {
    "big": "local big = ('a'):rep(1e3):rep(1e3)",
    "fill": "local function fill(n, v) local t = {} for i=1, n do t[i] = v or -i end return t end",
    "nest": "local function nest(n) local t while n > 1 do t, n = {t, t}, n / 2 end return t end",
}
NUMBER, TEXT = "1", "'aaaa\\0'"
#: Tiny arguments of each type, with their large forms. The first form is the usual one.
TYPES = {
    TEXT: ["big", "('a'):rep({n}) .. 'b'", "('a*'):rep(20) .. 'b'", "'.'", "big .. '\\0'"],
    "{1, 2}": ["fill({n} * 20)", "fill({n}, big)", "nest({n} * 1000)"],
    "type": ["function() return big end", "function() return false end"],
    NUMBER: ["1e6", "1", "2^31 - 1", "-2^31"],
}
#: The same for first arguments in some language: formats, JSON, MessagePack, Lua, a command.
LANGUAGES = {
    "'%s'": ["('%s'):rep({n})", "('%99.99f'):rep({n})"],
    "'s'": ["('s'):rep({n})", "('c1000000'):rep({n})"],
    "'i'": ["('i'):rep(1e6)", "'c2000000000'"],
    "'[1]'": ["'[' .. ('[],'):rep(3e5) .. '1]'", "('['):rep(1e6)"],
    "'\\145\\1'": [
        "'\\221\\0\\15\\66\\64' .. ('\\144'):rep(1e6)",
        "('\\145'):rep(1e6)",
        "'\\221\\127\\255\\255\\255'",
    ],
    "'return 1'": ["'local a ' .. ('a = a + a '):rep(1e5)", "'return ' .. ('('):rep(1e6)"],
    "'exists'": ["'exists'"],
    "3": ["3"],
}
FORMS = TYPES | LANGUAGES
MOST_ARGUMENTS = 3
#: Calls a function with tuples of values. Returns the size of each result; -1 is an error.
TRY_ALL = """
local function size(value, depth)
    if type(value) == 'string' then return 2 + #value end
    if type(value) ~= 'table' or depth > 2 then return value and 1 or 0 end
    local sum = 1
    for _, part in pairs(value) do sum = sum + size(part, depth + 1) end
    return sum
end
local function outcome(is_done, ...)
    return not is_done and -1 or (...) and size({...}, 0) or 0
end
local f = %s
return {%s}
"""
#: The default run always has so many shapes of a function.
CORE_SHAPES = 2


def functions(client: Client) -> list[str]:
    return sorted(name.decode() for name in client.call("EVAL_RO", WALK, 0))


def row_of(function: str) -> str:
    return f"lua.{function.lower()}"


def control(language: str) -> str:
    """A text of the same length without a meaning."""
    return f"('z'):rep(#{language})" if language.startswith("'") else NUMBER


def shapes(client: Client, function: str) -> list[tuple[str, ...]]:
    """Accepted arguments of which each one matters. Those that can be largest come first."""
    firsts = dict.fromkeys([*FORMS, *map(control, LANGUAGES)])
    rests = [rest for n in range(MOST_ARGUMENTS) for rest in itertools.product(TYPES, repeat=n)]
    tuples = [(), *((first, *rest) for first in firsts for rest in rests)]
    calls = ", ".join(f"outcome(pcall({', '.join(['f', *one])}))" for one in tuples)
    sizes = dict(zip(tuples, client.call("EVAL_RO", TRY_ALL % (function, calls), 0), strict=True))

    def matters(one: tuple) -> bool:
        if one[0] in LANGUAGES and sizes[one] == sizes[control(one[0]), *one[1:]]:
            return False
        # A number that stands for a text stays small.
        as_texts = ((*one[:at], TEXT, *one[at + 1 :]) for at, v in enumerate(one) if v == NUMBER)
        if any(sizes[other] >= 0 for other in as_texts):
            return False
        return any(sizes[*one[:-1], last] != sizes[one[:-1]] for last in [one[-1], *TYPES])

    found = [one for one in tuples[1:] if sizes[one] >= 0 and one[0] in FORMS and matters(one)]
    found.sort(key=lambda one: (one[0] not in LANGUAGES, -len(one)))
    # The longest shape for each first argument, before all others.
    leaders = {one[0]: one for one in found[::-1]}.values()
    found.sort(key=lambda one: one not in leaders)
    return found[:8] or [()] * (sizes[()] >= 0)


def cases(function: str, accepted: list[tuple[str, ...]]) -> Iterator[Case]:
    def case(code: str, way: str, is_core: bool) -> Case:
        helpers = [helper for name, helper in HELPERS.items() if name in code]
        script = " ".join([*helpers, code])

        def build(size: int) -> Callable:
            data = request("EVAL_RO", script.replace("{n}", str(size)), 0)
            return lambda node, *how: RedisTraffic(node.address(), data, *how)

        # Making `big` takes as long as some calls.
        size = MIDDLE_SIZE if "fill({n}, big)" in code and way != "loop" else 16
        row, way = row_of(function), f"Lua, {way}"
        return Case(row, script, "tiny", build, way, False, is_core, first_size=size)

    for rank, shape in enumerate(accepted):
        can_be_large = any(one != NUMBER for one in shape)
        for large, is_usual, is_common in argument_lists(shape):
            # Outside the libraries, functions only pass their arguments on.
            is_varied = can_be_large and is_common and (rank == 0 or shape[0] in LANGUAGES)
            is_varied = is_varied and ("." in function or large[0] != FORMS[shape[0]][0])
            is_core = rank < CORE_SHAPES and (is_usual or is_varied)
            found = [case(f"return {function}({', '.join(large)})", "one call", is_core)]
            if large:
                many = ", ".join([*large[:-1], f"unpack(fill({{n}}, {large[-1]}))"])
                is_core = rank == 0 and is_usual and large[-1] == "big"
                found.append(case(f"return {function}({many})", "many arguments", is_core))
            names = ", ".join("abc"[: len(large)]) or "a"
            values = ", ".join(large) or "nil"
            loop = f"local {names} = {values} for i = 1, {{n}} do pcall({function}, {names}) end"
            is_core = rank == 0 and is_usual and can_be_large and "." in function
            found.append(case(loop, "loop", is_core))
            yield from found
            if is_usual:
                yield from (one.with_detour() for one in found)


def argument_lists(shape: tuple[str, ...]) -> Iterator[tuple[list[str], bool, bool]]:
    """The usual forms, and then each other form of one argument.

    Each list comes with whether it is the usual one, and whether the default run may have it. Some
    forms of a text make a pattern work until the deadline, which takes too long there.
    """
    usual = [FORMS[one][0] for one in shape]
    yield usual, True, False
    for at, one in enumerate(shape):
        for number, form in enumerate(FORMS[one][1:], 1):
            is_common = at < 2 and (one != TEXT or (number == 1 and at == 1))
            yield [*usual[:at], form, *usual[at + 1 :]], False, is_common
