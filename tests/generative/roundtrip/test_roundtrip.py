"""Whatever the state accepts survives every route out of Larder and back in.

Builds random keyspaces, takes them out and back in, and compares all that a client can read. Redis
7.0, Redis 8 and Valkey 9 take part. Then restores random installations that are full (`full`), and
runs the tools while memory is short (`shortages`), against sources in trouble (`sources`), and as
the chart's Jobs do (`jobs`).

The default run has one seed and a selection of the routes. --exhaustive has ten seeds and all
routes. `--seed N` gives the first seed. With $EARLIER_BIN, that binary writes the backups and dumps
of ordinary keyspaces.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

import full
import jobs
import shortages
import sources
from contents import Contents
import pytest
from harness import tools
from harness.fixtures import directory
from harness.installation import fast_directory
from harness.servers import Larder, Redis
from routes import WITH_REDIS, WITH_SPREAD, WITHIN_LARDER, Setting, contents
from values import Values

SHOWN_FAULTS = 12
#: The routes of spread keyspaces that a short run has.
SHORT_SPREAD = (
    "spread-to-ordinary:backup",
    "ordinary-to-spread:backup",
    "spread-to-spread:dump_and_load",
    "spread-to-spread:export_and_import:newer-redis",
)
#: A short run takes this route only with spread keyspaces, beside which one database is ordinary.
ONLY_SPREAD = "export_and_import:newer-redis"

#: Whether the source is spread, and whether the target is.
Ends = tuple[bool, bool]
#: Each function gives the path of a server, or skips the test.
SERVERS = {
    "redis": partial(tools.system_program, "redis-server"),
    "newer-redis": partial(tools.newer_redis, "redis"),
    "newer-valkey": partial(tools.newer_redis, "valkey"),
}


def with_redis(route: Callable, server: str, setting: Setting) -> list[str]:
    with Redis(SERVERS[server](), setting.source.address[0], setting.home) as redis:
        return route(setting, redis)


def with_server(check: Callable, server: str, binary: str, home: Path) -> list[str] | None:
    return check(binary, home, server=SERVERS[server]())


def assert_no_faults(faults: list[str] | None) -> None:
    if faults:
        pytest.fail("\n".join([f"{len(faults)} faults:", *faults[:SHOWN_FAULTS]]), pytrace=False)


@pytest.fixture(scope="class")
def setting_of(seed: int, binary: str) -> Iterator[Callable[[Ends], Setting]]:
    """A spread source has three shards, and gets its keys before it is spread. Others have two."""
    commands = Values(seed, int(time.time() * 1000)).databases()

    @cache
    def source(is_spread: bool) -> tuple[Larder, Contents]:
        own = binary if is_spread else os.environ.get("EARLIER_BIN", binary)
        larder = stack.enter_context(Larder(own, home / f"source-{is_spread}", 2 + is_spread))
        larder.write(commands)
        expected = contents(larder)
        print(f"seed {seed}: {len(expected)} keys", flush=True)
        if is_spread:
            larder.spread()
        return larder, expected

    @cache
    def target(is_spread: bool) -> Larder:
        larder = stack.enter_context(Larder(binary, home / f"target-{is_spread}"))
        if is_spread:
            larder.spread()
        return larder

    def setting(ends: Ends) -> Setting:
        larder, expected = source(ends[0])
        return Setting(larder, target(ends[1]), commands, expected, home)

    with directory(fast_directory()) as home, ExitStack() as stack:
        yield setting


def case(name: str, value: object, is_short: bool = True):
    return pytest.param(value, id=name, marks=() if is_short else pytest.mark.exhaustive)


def all_checks(first_seed: int) -> Iterator:
    """The checks that have installations of their own. Each takes the binary and a directory."""
    for seed in range(first_seed, first_seed + 12):
        yield case(f"full:{seed}", partial(full.round_trip, seed=seed), seed < first_seed + 3)
    for check in shortages.WITHIN_LARDER:
        yield case(f"shortages:{check.__name__}", check)
    for check in shortages.follow, shortages.rounding:
        is_short = check is shortages.follow
        yield case(f"shortages:{check.__name__}", partial(with_server, check, "redis"), is_short)
    for check in jobs.ALL:
        yield case(f"jobs:{check.__name__}", check)
    for check in sources.WITH_NEWEST + sources.WITH_ANY:
        usual = "newer-valkey" if check in sources.WITH_NEWEST else "redis"
        for server in SERVERS:
            name = f"sources:{check.__name__}:{server}"
            yield case(name, partial(with_server, check, server), server == usual)
    largest = partial(shortages.large_values, memory_mib=4096, strings=4)
    yield case("shortages:largest_values", largest, is_short=False)


def all_routes() -> Iterator:
    for ends, routes in {(False, False): WITHIN_LARDER + WITH_REDIS, **WITH_SPREAD}.items():
        kinds = "-to-".join("spread" if is_spread else "ordinary" for is_spread in ends)
        for route in routes:
            name = f"{kinds}:{route.__name__}" if any(ends) else route.__name__
            found = {name: route}
            if route in WITH_REDIS:
                found = {f"{name}:{one}": partial(with_redis, route, one) for one in SERVERS}
            for name, take in found.items():
                is_short = (not any(ends) and name != ONLY_SPREAD) or name.startswith(SHORT_SPREAD)
                yield case(name, (ends, take), is_short)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    first = metafunc.config.option.seed
    if "check" in metafunc.fixturenames:
        metafunc.parametrize("check", list(all_checks(first)))
    else:
        seeds = [case(f"seed{seed}", seed, seed == first) for seed in range(first, first + 10)]
        metafunc.parametrize("seed", seeds, scope="class")


class TestRoutes:
    """The routes share their installations, which end with this class."""

    @pytest.mark.parametrize("route", list(all_routes()))
    def test_route(self, route: tuple[Ends, Callable], setting_of: Callable) -> None:
        ends, take = route
        setting = setting_of(ends)
        setting.target.clear()
        assert_no_faults(take(setting))


def test_check(check: Callable, binary: str, fast_home: Path) -> None:
    assert_no_faults(check(binary, fast_home))
