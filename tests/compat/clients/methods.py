"""Checks that the generated scenarios know each public method that makes RPCs.

A new method needs a call in its driver's table, or a line in OTHER_METHODS.
"""

import inspect
import re
from pathlib import Path

from driver import Driver
from stage import Stage

import larder

ROOT = Path(__file__).resolve().parents[3]

IN_LOCK = "a part of the call `lock`"
CLOSES = "ends the client; close_with_lock tests it"
IN_NEAR_CACHE = "a part of the call `near_cache`"
PYTHON = {
    "Client.close": CLOSES,
    "Lock.acquire": IN_LOCK,
    "Lock.release": IN_LOCK,
    "Lock.wait_lost": "makes no RPC",
    "NearCache.get": IN_NEAR_CACHE,
    "Watch.begin": "a part of the call `watch`",
}
# The methods that have no call of their own name, each with the reason.
OTHER_METHODS = {
    "python": PYTHON,
    "asyncio": PYTHON,
    "go": {
        "Client.TryLock": "the call `lock:try`",
        "Lock.Unlock": IN_LOCK,
        "NearCache.Get": IN_NEAR_CACHE,
    },
    "rust": {
        "Client.close_session": CLOSES,
        "Client.get_or_claim": "hands its lease to the caller; a part of the call `get_or_load`",
        "Client.get_or_load_shared": "differs from the call `get_or_load` only in its errors",
        "Client.pipeline": "a bidirectional stream without a session or a lease",
        "Client.rename_and_add": "hidden; the call `rename_if` runs it",
        "Pipeline.finish": "a part of a pipeline",
        "Lock.lost": "makes no RPC",
        "Lock.unlock": IN_LOCK,
        "NearCache.get": IN_NEAR_CACHE,
    },
}
# All methods in these files administer the cluster, and take no lock or lease.
RUST_ADMINISTRATION = (
    "backup cluster events key_samples keyspaces lock_holder sessions shards".split()
)


def python_methods() -> set[str]:
    """The coroutines of the asyncio client. The blocking client runs the same ones."""
    classes = [getattr(larder.aio, name) for name in larder.aio.__all__]
    return {
        f"{kind.__name__}.{name}"
        for kind in filter(inspect.isclass, classes)
        for name, _ in inspect.getmembers(kind, inspect.iscoroutinefunction)
        if not name.startswith("_")
    }


def go_methods() -> set[str]:
    """The exported methods of exported types that take a context."""
    signature = re.compile(r"^func \(\w+ \*?([A-Z]\w*)\) ([A-Z]\w*)\(\s*\w+ context\.Context", re.M)
    files = [file for file in ROOT.glob("clients/go/*.go") if not file.stem.endswith("_test")]
    return {".".join(found) for file in files for found in signature.findall(file.read_text())}


def rust_methods() -> set[str]:
    """The public functions that are async or return a stream. A macro writes some for Client."""
    line = re.compile(
        r"^impl(?:<.*?>)? (\w+)|^ +pub (?:async fn (\w+)|fn (\w+)\([^{]*-> (?:Scan|BoxStream))",
        re.M,
    )
    methods = set()
    for file in ROOT.glob("clients/rust/src/*.rs"):
        if file.stem not in RUST_ADMINISTRATION:
            kind = "Client"
            for implemented, *names in line.findall(file.read_text()):
                kind = "Client" if file.stem == "ops" else implemented or kind
                methods |= {f"{kind}.{name}" for name in names if name}
    return methods


def call_name(method: str) -> str:
    """Client.GetOrLoad is get_or_load, and List.Push is list_push."""
    words = re.findall(r"[A-Z]?[a-z0-9]+|[A-Z]+(?![a-z])", method.removeprefix("Client."))
    return "_".join(words).lower()


def all_methods_have_calls(stage: Stage) -> None:
    def step(driver: Driver, _key: str) -> None:
        methods = {"go": go_methods, "rust": rust_methods}.get(driver.name, python_methods)()
        calls = {call.partition(":")[0] for call in driver.ok("calls")}
        others = OTHER_METHODS[driver.name].keys()
        missing = sorted(method for method in methods - others if call_name(method) not in calls)
        assert not missing, f"{driver.name}: add calls of {missing} to the driver's table"
        gone = sorted(others - methods)
        assert not gone, f"{driver.name}: remove {gone} from OTHER_METHODS"

    stage.each(step)
