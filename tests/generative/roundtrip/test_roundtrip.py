"""Whatever the state accepts survives every route out of Larder and back in. See ./run."""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

import full
import jobs
import shortages
import sources
from contents import Contents
from harness.installation import fast_directory
from harness.servers import Larder, Redis
from harness.timeouts import verdict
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


def with_redis(route: Callable, binary: str, setting: Setting) -> list[str]:
    with Redis(binary, setting.source.address[0], setting.home) as redis:
        return route(setting, redis)


def take(route: Callable, setting: Setting) -> list[str]:
    setting.target.clear()
    return route(setting)


def passes(name: str, check: Callable[[], list[str] | None]) -> bool:
    begun = time.monotonic()
    try:
        faults = check() or []
        result = "FAILED" if faults else "ok"
    except Exception as error:
        faults, result = [f"{type(error).__name__}: {error}"], verdict(error)
    for fault in faults[:SHOWN_FAULTS]:
        print(f"    {fault}")
    if len(faults) > SHOWN_FAULTS:
        print(f"    and {len(faults) - SHOWN_FAULTS} more")
    print(f"test roundtrip::{name} ... {result} <{time.monotonic() - begun:.1f}s>", flush=True)
    return not faults


def run(seed: int, routes: dict[str, tuple[Ends, Callable]], home: Path) -> list[bool]:
    """A spread source has three shards, and gets its keys before it is spread. Others have two."""
    binary = os.environ["LARDER_BIN"]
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

    with ExitStack() as stack:
        return [
            passes(name, partial(take, route, setting(ends)))
            for name, (ends, route) in routes.items()
        ]


def all_checks(seeds: range, servers: list[str], is_long: bool) -> dict[str, Callable]:
    """The checks that have installations of their own. Each takes the binary and a directory."""
    found: dict[str, Callable] = {f"full:{n}": partial(full.round_trip, seed=n) for n in seeds}
    for check in shortages.WITHIN_LARDER:
        found[f"shortages:{check.__name__}"] = check
    with_server = [shortages.follow, shortages.rounding] if is_long else [shortages.follow]
    for check in with_server if servers else []:
        found[f"shortages:{check.__name__}"] = partial(check, server=servers[0].partition("=")[2])
    found |= {f"jobs:{check.__name__}": check for check in jobs.ALL}
    paths = [server.partition("=")[::2] for server in servers]
    for check in sources.WITH_NEWEST + sources.WITH_ANY:
        is_newest = check in sources.WITH_NEWEST
        for name, path in paths if is_long else paths[-1:] if is_newest else paths[:1]:
            found[f"sources:{check.__name__}:{name}"] = partial(check, server=path)
    if is_long:
        largest = partial(shortages.large_values, memory_mib=4096, strings=4)
        found["shortages:largest_values"] = largest
    return found


def all_routes(servers: list[str]) -> dict[str, tuple[Ends, Callable]]:
    found = {}
    for ends, routes in {(False, False): WITHIN_LARDER + WITH_REDIS, **WITH_SPREAD}.items():
        kinds = "-to-".join("spread" if is_spread else "ordinary" for is_spread in ends)
        for route in routes:
            name = f"{kinds}:{route.__name__}" if any(ends) else route.__name__
            if route not in WITH_REDIS:
                found[name] = ends, route
                continue
            for server, _, binary in (one.partition("=") for one in servers):
                found[f"{name}:{server}"] = ends, partial(with_redis, route, binary)
    return found


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--server", action="append", default=[], metavar="NAME=PATH")
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()
    routes = all_routes(options.server)
    seeds = range(options.seed, options.seed + (12 if options.long else 3))
    checks = all_checks(seeds, options.server, options.long)
    if options.names:
        checks = {name: one for name, one in checks.items() if name.startswith((*options.names,))}
        routes = {name: one for name, one in routes.items() if name.startswith((*options.names,))}
    elif not options.long:
        routes = {
            name: (ends, route)
            for name, (ends, route) in routes.items()
            if (not any(ends) and name != ONLY_SPREAD) or name.startswith(SHORT_SPREAD)
        }
    if not routes and not checks:
        parser.error(f"no route begins with {' or '.join(options.names)}")
    results = []
    for seed in range(options.seed, options.seed + (10 if options.long else 1)):
        with tempfile.TemporaryDirectory(prefix="larder-roundtrip-", dir=fast_directory()) as home:
            results += run(seed, routes, Path(home))
    for name, check in checks.items():
        with tempfile.TemporaryDirectory(prefix="larder-roundtrip-", dir=fast_directory()) as home:
            results.append(passes(name, partial(check, os.environ["LARDER_BIN"], Path(home))))
    passed, failed = results.count(True), results.count(False)
    print(f"\ntest result: {'FAILED' if failed else 'ok'}. {passed} passed; {failed} failed")
    return min(failed, 1)


sys.exit(main())
