"""Runs the cases of each topology on its own nodes, and reports the findings and the routes."""

import argparse
import fnmatch
import multiprocessing
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
from calls import discover
from findings import Failure, Finding, report
from harness.installation import fast_directory
from harness.resp import ReplyError
from harness.servers import Redis
from loads import LOADS
from pairs import Case, plan
from places import PLACES, ROUTES_OFF, Topology
from sized_calls import Call
from trial import PASSING, Inconclusive, Trial

WORKERS, ATTEMPTS = 3, 3


def attempt(case: Case, call: Call, nodes: Topology, redis: Redis) -> Finding | str:
    try:
        with closing(nodes.connect(nodes.owner)) as own, closing(redis.connect()) as reference:
            return Trial(case, call, nodes, own, reference).run()
    except Finding as finding:
        return finding
    except ReplyError as error:
        kind = Inconclusive if PASSING.search(str(error)) else Finding
        return kind("a command around the case fails", error)
    except grpc.RpcError as error:
        return Inconclusive("the max memory was not set", error.details())
    except OSError as error:
        assert all(node.process.poll() is None for node in nodes.nodes), (
            f"a node has ended in {case.name}\n{nodes.logs()}"
        )
        return Finding("the connection fails", error)


def run_cases(
    options: argparse.Namespace, home: Path, cases: list[Case], calls: dict[str, Call]
) -> tuple[list[Failure], Counter[str]]:
    """The cases share their topology, and the routes that are switched off."""
    topology, routes, failures = PLACES[cases[0].place], cases[0].routes, []
    nodes = Topology(options.larder, home / f"{topology}-{routes}", topology, ROUTES_OFF[routes])
    with nodes, Redis(options.redis, "127.0.0.1", nodes.home) as redis:
        assert redis.knows("DELEX"), "Redis is too old; set NEWER_REDIS to Redis 8.4 or later"
        for case in cases:
            start = time.monotonic()
            is_extreme = LOADS[case.load].is_extreme
            for _ in range(1 if is_extreme else ATTEMPTS):
                result = attempt(case, calls[case.call], nodes, redis)
                if not (is_timeout := isinstance(result, Inconclusive)):
                    break
            if is_timeout and is_extreme:
                print(f"at a limit of time or memory: {case.name}: {result.detail}", flush=True)
            elif isinstance(result, Finding):
                failures.append(Failure(case, result.title, result.detail, is_timeout))
            if options.verbose:
                print(f"{time.monotonic() - start:.3f} s {case.name} {result}", flush=True)
        for node in nodes.nodes:
            nodes.count_routes(node)
    return failures, nodes.routes


def select(options: argparse.Namespace, home: Path) -> tuple[list[Case], dict[str, Call]]:
    named = [Case(*word.rsplit("/", 5)) for word in options.words if word.count("/") == 6]
    calls = discover(options.larder, home / "discovery", {c.call.split("/")[0] for c in named})
    cases = named or [
        case
        for case in plan(calls, options.seed, options.exhaustive)
        if all(fnmatch.filter(case.name.split("/"), word) for word in options.words)
    ]
    is_known = cases and all(case.call in calls for case in cases)
    assert is_known, f"no case matches {' '.join(options.words)}; -vv -s prints the names of cases"
    return cases, calls


def compare(options: argparse.Namespace) -> tuple[list[Failure], Counter[str]]:
    """Returns the failures, and how often each route was taken."""
    start = time.monotonic()
    failures, routes, groups = [], Counter(), defaultdict(list)
    with (
        tempfile.TemporaryDirectory(prefix="larder-routes-", dir=fast_directory()) as home,
        # gRPC does not survive a fork.
        ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn")) as pool,
    ):
        cases, calls = select(options, Path(home))
        for case in cases:
            groups[PLACES[case.place], case.routes].append(case)
        ordered = (groups[key] for key in sorted(groups))
        jobs = [pool.submit(run_cases, options, Path(home), group, calls) for group in ordered]
        for job in jobs:
            found, counted = job.result()
            failures += found
            routes.update(counted)
    report(failures, calls)
    print(f"\n{len(failures)} of {len(cases)} cases failed, in {time.monotonic() - start:.0f} s")
    counts = ", ".join(f"{route} {count}" for route, count in sorted(routes.items()))
    print(f"routes: {counts or 'unknown, because the nodes lack larder_redis_routes_total'}")
    return failures, routes
