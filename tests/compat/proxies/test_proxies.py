"""Calls three nodes through real proxies that have the settings of docs/stubs.md.

All cases run side by side, each on a channel of its own. Envoy, and the streams that last more than
a minute, run only with --exhaustive.
"""

import os
import queue
import re
import shutil
import subprocess
import textwrap
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import grpc
from larder.v1 import cache_pb2 as pb
from larder.v1.cache_pb2_grpc import CacheStub
import pytest
from harness import tools
from harness.fixtures import new_nodes, shown_at_failure, with_generated_stubs
from harness.nodes import Nodes
from harness.timeouts import eventually
from proxies import FILES, HERE, WATCH_TIMEOUT, configuration, running

pytestmark = pytest.mark.lane("proxies", command=with_generated_stubs)

DOCS = HERE.parents[2] / "docs"
MIB = 1024 * 1024
# Values of 1 MB. All of them are several times what the buffers on the way to a client hold.
SCANNED = [b"scan/%02d" % number for number in range(48)]
FEW = SCANNED[:6]
# The proxies' default timeouts are 60 s or less, except Envoy's idle timeout.
SILENCE = 65.0
# Long enough for a timeout in WATCH_TIMEOUT, the client's pause, and the next call.
INTERRUPTION = 1.5
DEADLINE = 180.0


@contextmanager
def connect(endpoint: str) -> Iterator[CacheStub]:
    # Without this option, channels to the same endpoint share a connection.
    with grpc.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        yield CacheStub(channel)


@dataclass
class Case:
    """What a case runs against. No other case uses its key."""

    proxy: str
    nodes: Nodes
    endpoint: str
    cache: CacheStub
    key: bytes

    def set(self, value: bytes) -> int:
        request = pb.SetRequest(key=self.key, value=value)
        return self.cache.Set(request, timeout=DEADLINE).header.revision

    def get(self) -> bytes:
        return self.cache.Get(pb.GetRequest(key=self.key), timeout=DEADLINE).value

    def watch_request(self) -> pb.WatchRequest:
        """A watch that is as silent as a watch can be."""
        return pb.WatchRequest(ranges=[pb.WatchRange(key=self.key)], report_ms=60_000)


def manual(case: Case) -> None:
    """Each block of the proxy's section is in its configuration, apart from the indentation."""
    sections = (DOCS / "stubs.md").read_text().split("\n### ")
    (section,) = (text for text in sections if text.lower().startswith(f"[{case.proxy}]"))
    blocks = re.findall(r"```\w*\n(.*?)\n```", section, re.DOTALL)
    assert blocks, "the section shows no settings"
    for block in blocks:
        indented = (textwrap.indent(block, " " * depth) for depth in range(40))
        found = any(f"\n{text}\n" in configuration(case.proxy) for text in indented)
        assert found, f"{FILES[case.proxy]} lack this block of docs/stubs.md:\n{block}"


def large_value(case: Case) -> None:
    value = os.urandom(MIB)
    case.set(value)
    assert case.get() == value


def watch(case: Case, silence: float = 0) -> None:
    responses = case.cache.Watch(case.watch_request(), timeout=DEADLINE)
    next(responses)
    changes = (change for response in responses for change in response.changes)
    for value, pause in (b"first", silence), (b"second", 0):
        case.set(value)
        assert next(changes).entry.value == value
        time.sleep(pause)


def pipeline(case: Case, silence: float = 0) -> None:
    """Each reply arrives before the next request. The stream exceeds the largest message."""
    requests: queue.SimpleQueue[pb.PipelineRequest | None] = queue.SimpleQueue()
    replies = case.cache.Pipeline(iter(requests.get, None), timeout=DEADLINE)
    try:
        for number in range(1, 9):
            write = pb.SetRequest(key=case.key, value=bytes(MIB if number > 2 else 1))
            requests.put(pb.PipelineRequest(id=number, set=write))
            reply = next(replies)
            assert (reply.id, reply.WhichOneof("result")) == (number, "set"), reply
            time.sleep(silence if number == 1 else 0)
    finally:
        requests.put(None)
    assert not list(replies)


def scan(case: Case, wanted: list[bytes] = FEW, pause: float = 0, pauses: int = 0) -> None:
    """Pauses after each of the first values."""
    keys: list[bytes] = []
    request = pb.ScanRequest(prefix=b"scan/", limit=len(wanted))
    for chunk in case.cache.Scan(request, timeout=DEADLINE):
        for entry in chunk.entries:
            keys.append(entry.key)
            time.sleep(pause if len(keys) <= pauses else 0)
    assert keys == wanted and chunk.done


def many_watches(case: Case, channels: int = 1) -> None:
    """A channel with 200 watches still takes other calls."""
    with ExitStack() as stack:
        watches = []
        for _ in range(channels):
            cache = stack.enter_context(connect(case.endpoint))
            for _ in range(200):
                watches.append(cache.Watch(case.watch_request(), timeout=60))
            assert all(next(responses).HasField("position") for responses in watches[-200:])
            cache.Get(pb.GetRequest(key=case.key), timeout=30)
        assert not any(responses.done() for responses in watches)


def guide_resumes(case: Case) -> None:
    """The guide's function `follow` yields each change once, while the proxy ends its streams."""
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / "stubs.md").read_text(), re.DOTALL)
    (example,) = (block for block in blocks if "def follow" in block)
    with (
        ThreadPoolExecutor() as background,
        running(case.proxy, case.nodes, WATCH_TIMEOUT[case.proxy]) as endpoint,
        connect(endpoint) as cache,
    ):
        calls, call = [], cache.Watch
        cache.Watch = lambda request: calls.append(request) or call(request)
        names = {"grpc": grpc, "pb": pb, "cache": cache}
        exec(example, names)
        position = pb.WatchPosition(revision=case.set(b"before"))
        changes = names["follow"]([pb.WatchRange(key=case.key)], position)
        for value in b"1", b"2", b"3":
            change, resumed = background.submit(next, changes), len(calls) + 2
            eventually("two more calls", lambda c=change, n=resumed: c.done() or len(calls) >= n)
            case.set(value)
            assert change.result(30).entry.value == value
        position.cluster = 1
        changes = names["follow"]([pb.WatchRange(key=case.key)], position)
        assert background.submit(next, changes).exception(30).code().name == "OUT_OF_RANGE"


def rust_client_resumes(case: Case) -> None:
    """The same for `larder watch`, which uses the Rust client."""
    with ExitStack() as stack:
        endpoint = stack.enter_context(running(case.proxy, case.nodes, WATCH_TIMEOUT[case.proxy]))
        command = [case.nodes.binary, "--endpoints", endpoint, "watch", case.key.decode()]
        command += ["--after", str(case.set(b"before")), "--limit", "3"]
        case.set(b"value-0")
        program = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={})
        stack.enter_context(program)
        stack.callback(program.kill)
        assert "value-0" in program.stdout.readline()
        for value in b"value-1", b"value-2":
            time.sleep(INTERRUPTION)
            case.set(value)
        output, _ = program.communicate(timeout=30)
    assert program.returncode == 0 and re.findall(r"value-(\d)", output) == ["1", "2"], output


Check = Callable[[Case], None]
SHORT: dict[str, Check] = {
    check.__name__: check for check in (manual, large_value, watch, pipeline, scan, many_watches)
}
RESUMING: dict[str, Check] = {
    check.__name__: check for check in (guide_resumes, rust_client_resumes)
}
EXHAUSTIVE: dict[str, Check] = {
    "silent_watch": lambda case: watch(case, SILENCE),
    "silent_pipeline": lambda case: pipeline(case, SILENCE),
    "slow_scan": lambda case: scan(case, SCANNED, pause=4, pauses=18),
    "paused_scan": lambda case: scan(case, SCANNED, pause=SILENCE, pauses=1),
}
# More streams than one connection to each node takes. Traefik has no setting for that.
POOLED: dict[str, Check] = {"watches_of_many_clients": lambda case: many_watches(case, 4)}


def checks(proxy: str, exhaustive: bool) -> dict[str, Check]:
    found = SHORT | (RESUMING if proxy in WATCH_TIMEOUT else {})
    return found | EXHAUSTIVE | (POOLED if proxy != "traefik" else {}) if exhaustive else found


def install(proxy: str) -> None:
    if proxy == "traefik":
        tools.conda_program(proxy, ">=3")
    elif proxy != "envoy":
        tools.system_program(proxy)
    elif not shutil.which(proxy):
        tools.add_to_path(tools.python_with("tests/compat/proxies/envoy-requirements.txt").parent)


def run(proxy: str, name: str, nodes: Nodes, endpoint: str) -> None:
    with connect(endpoint) as cache:
        case = Case(proxy, nodes, endpoint, cache, f"{proxy}/{name}".encode())
        checks(proxy, exhaustive=True)[name](case)


@pytest.fixture(scope="module")
def begun(request: pytest.FixtureRequest, binary: str) -> Iterator[tuple[Nodes, dict]]:
    """Begins the selected cases of all proxies that can be installed."""
    own = (item.callspec.params for item in request.session.items if item.path == request.path)
    selected = [(case["proxy"], case["name"]) for case in own]
    with ExitStack() as stack:
        background = stack.enter_context(ThreadPoolExecutor(len(selected)))
        nodes = stack.enter_context(new_nodes(binary))
        nodes.start_all()
        with connect(nodes.endpoint(0)) as cache:
            for key in SCANNED if any(name in EXHAUSTIVE for _, name in selected) else FEW:
                cache.Set(pb.SetRequest(key=key, value=bytes(1_000_000)), timeout=DEADLINE)
        endpoints = {}
        for proxy in {proxy for proxy, _ in selected}:
            try:
                install(proxy)
            except pytest.skip.Exception:
                continue
            endpoints[proxy] = stack.enter_context(running(proxy, nodes))
            # Traefik listens before it has loaded its routes.
            with connect(endpoints[proxy]) as cache:
                eventually(proxy, lambda: cache.Get(pb.GetRequest(key=b"any"), timeout=5))
        cases = {
            (proxy, name): background.submit(run, proxy, name, nodes, endpoints[proxy])
            for proxy, name in selected
            if proxy in endpoints
        }
        yield nodes, cases


def parameters() -> Iterator:
    for proxy in FILES:
        short = checks(proxy, exhaustive=False) if proxy != "envoy" else {}
        for name in checks(proxy, exhaustive=True):
            yield pytest.param(proxy, name, marks=() if name in short else pytest.mark.exhaustive)


@pytest.mark.parametrize(("proxy", "name"), list(parameters()))
def test_proxy(proxy: str, name: str, begun: tuple[Nodes, dict]) -> None:
    nodes, cases = begun
    if (proxy, name) not in cases:
        pytest.skip(f"{proxy} could not be installed; tests/run --install installs system packages")
    with shown_at_failure(next(nodes.home.glob(f"{proxy}-*/proxy.log")), 2000):
        cases[proxy, name].result()
