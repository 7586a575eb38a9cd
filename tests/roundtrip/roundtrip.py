"""Whatever the state accepts survives every route out of Larder and back in. See ./run."""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from nodes import verdict
from routes import WITH_REDIS, WITHIN_LARDER, Setting, contents
from servers import Larder, Redis
from values import Values

SHOWN_FAULTS = 12


def with_redis(route: Callable, binary: str, setting: Setting) -> list[str]:
    with Redis(binary, setting.source.address[0], setting.home) as redis:
        return route(setting, redis)


def passes(name: str, route: Callable, setting: Setting) -> bool:
    begun = time.monotonic()
    try:
        setting.target.clear()
        faults = route(setting)
        result = "FAILED" if faults else "ok"
    except Exception as error:
        faults, result = [f"{type(error).__name__}: {error}"], verdict(error)
    for fault in faults[:SHOWN_FAULTS]:
        print(f"    {fault}")
    if len(faults) > SHOWN_FAULTS:
        print(f"    and {len(faults) - SHOWN_FAULTS} more")
    print(f"test roundtrip::{name} ... {result} <{time.monotonic() - begun:.1f}s>", flush=True)
    return not faults


def run(seed: int, routes: dict[str, Callable], home: Path) -> list[bool]:
    binary = os.environ["LARDER_BIN"]
    with (
        Larder(os.environ.get("EARLIER_BIN", binary), home / "source") as source,
        Larder(binary, home / "target") as target,
    ):
        commands = Values(seed, int(time.time() * 1000)).databases()
        source.write(commands)
        setting = Setting(source, target, commands, contents(source), home)
        print(f"seed {seed}: {len(setting.expected)} keys", flush=True)
        return [passes(name, route, setting) for name, route in routes.items()]


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--server", action="append", default=[], metavar="NAME=PATH")
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()
    routes = {route.__name__: route for route in WITHIN_LARDER}
    for server, _, binary in (one.partition("=") for one in options.server):
        for route in WITH_REDIS:
            routes[f"{route.__name__}:{server}"] = partial(with_redis, route, binary)
    routes = {name: one for name, one in routes.items() if name.startswith((*options.names,) or "")}
    if not routes:
        parser.error(f"no route begins with {' or '.join(options.names)}")
    results = []
    for seed in range(options.seed, options.seed + (10 if options.long else 1)):
        with tempfile.TemporaryDirectory(prefix="larder-roundtrip-") as home:
            results += run(seed, routes, Path(home))
    passed, failed = results.count(True), results.count(False)
    print(f"\ntest result: {'FAILED' if failed else 'ok'}. {passed} passed; {failed} failed")
    return min(failed, 1)


sys.exit(main())
