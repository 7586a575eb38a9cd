"""Runs the Python code of docs/stubs.md against one node, with stubs from the guide's command.

Then tests the guide's functions for sessions and locks. tests/compat/proxies tests its watch.
This is a program, because the guide's stubs take the name of the package `larder`.
"""

import io
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import grpc

from harness.nodes import Nodes
from harness.timeouts import eventually, run_test

ROOT = Path(__file__).resolve().parents[3]
DEV_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420"
LONG_TTL = 600_000  # ms; no lock expires during the test


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs/stubs.md").read_text(), re.DOTALL)


def generate_stubs(home: Path) -> None:
    (commands,) = (block for block in blocks("sh") if "grpc_tools.protoc" in block)
    protoc = commands[commands.index("-m grpc_tools.protoc") :]
    (home / "proto").symlink_to(ROOT / "proto")
    subprocess.run(["bash", "-ec", f'"$0" {protoc}', sys.executable], cwd=home, check=True)
    sys.path.insert(0, str(home))


def run_blocks(endpoints: str) -> dict:
    """Returns the names that the code defines."""
    source, names = "\n".join(blocks("python")), {}
    assert DEV_ENDPOINTS in source, "the guide connects to other endpoints"
    with redirect_stdout(io.StringIO()) as printed:
        exec(source.replace(DEV_ENDPOINTS, endpoints), names)
    lines = printed.getvalue().splitlines()
    assert lines[:2] == ["True", "True 2"], f"the transactions print {lines[:2]}"
    assert sorted(lines[2:]) == sorted(f"{n} {n}" for n in range(1, 10_001)), lines[2:12]
    return names


def error_of(call, *arguments) -> grpc.RpcError:
    try:
        call(*arguments)
    except grpc.RpcError as error:
        return error
    raise AssertionError(f"the call with {arguments} has succeeded")


def check_session(guide: SimpleNamespace) -> None:
    """Threads share the session, and each request is sent twice, as after a lost reply."""
    send = guide.cache.Increment

    def send_twice(request, timeout):
        send(request, timeout=timeout)
        return send(request, timeout=timeout)

    # Fewer writes than a session's window of 256, so a stalled thread blocks no other.
    with patch.object(guide.cache, "Increment", send_twice), ThreadPoolExecutor(8) as threads:
        sums = sorted(threads.map(guide.increment, [b"counter"] * 200))
    assert sums == list(range(1, 201)), f"the increments return {sums}"
    assert guide.not_applied(error_of(guide.increment, b"greeting"))


def assert_free(guide: SimpleNamespace, name: bytes) -> None:
    assert guide.locks.Lock(guide.lk.LockRequest(name=name, ttl_ms=LONG_TTL)).held


def check_waiter_that_gives_up(guide: SimpleNamespace) -> None:
    lock = guide.locks.Lock

    def wait_once(request, timeout):
        if request.token:
            raise InterruptedError
        request.wait_ms = 1
        return lock(request, timeout=timeout)

    with guide.locked(b"queue", LONG_TTL), patch.object(guide.locks, "Lock", wait_once):
        try:
            with guide.locked(b"queue", LONG_TTL):
                raise AssertionError("two clients hold the lock")
        except InterruptedError:
            pass
    assert_free(guide, b"queue")


def check_renewal_and_loss(guide: SimpleNamespace) -> None:
    renewals, keep_alive, wait = [], guide.locks.KeepAlive, threading.Event.wait

    def renew(request, timeout):
        renewals.append(keep_alive(request, timeout=timeout))

    def wait_briefly(event, timeout=None):
        """Shortens the pause between renewals."""
        return wait(event, timeout and min(timeout, 0.02))

    def lose_lock():
        with guide.locked(b"lost", LONG_TTL) as (token, lost):
            eventually("two renewals", lambda: len(renewals) >= 2 or lost.is_set())
            assert not lost.is_set(), "a renewal has failed"
            guide.locks.Unlock(guide.lk.UnlockRequest(name=b"lost", token=token))
            eventually("the report of the loss", lost.is_set)
            raise InterruptedError

    # The last Unlock fails with NOT_HELD, which must not hide the error of the block.
    with (
        patch.object(guide.locks, "KeepAlive", renew),
        patch.object(threading.Event, "wait", wait_briefly),
        suppress(InterruptedError),
    ):
        lose_lock()


def main() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="larder-guide-") as home,
        Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes,
    ):
        generate_stubs(Path(home))
        # The code retries no write, so an election on a busy host must not interrupt it.
        nodes.peers = f"0={nodes.address}:{nodes.port(0, 1)}"
        nodes.start(0)
        nodes.wait_ready()
        guide = SimpleNamespace(**run_blocks(nodes.endpoint(0)))
        with guide.channel:
            assert_free(guide, b"report")
            check_session(guide)
            check_waiter_that_gives_up(guide)
            check_renewal_and_loss(guide)
    print("python: the guide's code for generated stubs works")


# Ends the nodes, too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
run_test(main)
