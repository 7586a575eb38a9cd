"""Compares each Redis command with Redis, in many forms, sizes, places and states.

The default run has all pairs of form, load, place, state and routes switched off. --exhaustive has
more loads, and each command in each form and load. `--seed N` gives another selection of cases.

`--cases="WORD..."` selects the cases with all these words in their name, such as `zrem`,
`multi-evalsha`, `spread` or `bytes-*`. It also takes the names of cases that the findings print.
`-vv -s` prints each case, with its time and its result.
"""

from argparse import Namespace
from collections import Counter

import pytest
from comparison import compare
from findings import Failure
from harness import tools
from harness.timeouts import TimedOut

pytestmark = pytest.mark.optimized

Comparison = tuple[list[Failure], Counter[str]]


@pytest.fixture(scope="module")
def comparison(pytestconfig: pytest.Config, binary: str) -> Comparison:
    given = pytestconfig.option
    options = Namespace(
        larder=binary, redis=tools.newer_redis(), exhaustive=given.exhaustive, seed=given.seed
    )
    options.words, options.verbose = given.cases.split(), given.verbose > 1
    return compare(options)


def test_results(comparison: Comparison) -> None:
    failures, _ = comparison
    if failures:
        kind = TimedOut if all(failure.is_timeout for failure in failures) else AssertionError
        raise kind(f"{len(failures)} cases have failed; the output of the setup has the findings")


def test_all_routes_are_reached(comparison: Comparison, pytestconfig: pytest.Config) -> None:
    if pytestconfig.option.cases:
        pytest.skip("only some cases have run")
    _, routes = comparison
    assert routes and all(routes.values()), routes
