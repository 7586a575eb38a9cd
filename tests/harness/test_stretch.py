"""Stretched time (stretch.c) slows each clock and each kind of wait by the same factor."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness import tools
from harness.fixtures import new_nodes
from harness.resp import Client
from harness.timeouts import eventually

FACTOR = 10
#: Prints the real seconds of a statement, and those on two clocks. Nothing stretches /proc/uptime.
PROGRAM = """
import ctypes, select, socket, struct, sys, threading, time
libc, word = ctypes.CDLL(None), ctypes.byref(ctypes.c_int())
def timespec(seconds): return struct.pack("qq", int(seconds), int(seconds % 1 * 1e9))
def blank(): return ctypes.create_string_buffer(64)
def receive():
    one, other = socket.socketpair()
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("qq", 0, 50_000))
    libc.recv(one.fileno(), blank(), 1, 0)
def real(): return float(open("/proc/uptime").read().split()[0])
begun, monotonic, wall = real(), time.monotonic(), time.time()
exec(sys.argv[1])
monotonic, wall = time.monotonic() - monotonic, time.time() - wall
print(real() - begun, monotonic, wall)
"""
#: Each waits for 50 ms.
WAITS = {
    "sleep": "time.sleep(0.05)",
    "usleep": "libc.usleep(50_000)",
    "poll": "select.poll().poll(50)",
    "epoll": "select.epoll().poll(0.05)",
    "select": "select.select([], [], [], 0.05)",
    "lock": "threading.Event().wait(0.05)",
    "semaphore": "libc.sem_timedwait(blank(), timespec(wall + 0.05))",
    "condition": "libc.pthread_cond_timedwait(blank(), blank(), timespec(wall + 0.05))",
    "futex": "libc.syscall(202, word, 0, 0, timespec(0.05), None, 0)",
    "absolute futex": "libc.syscall(202, word, 9, 0, timespec(monotonic + 0.05), None, -1)",
    "socket": "receive()",
}


@pytest.fixture
def stretched() -> dict[str, str]:
    """The environment of a stretched process."""
    own = os.environ | {"TESTS_STRETCH": str(FACTOR)}
    listed = tools.output(tools.ROOT / "tests/tools/stretched", "env", "--null", env=own)
    return dict(variable.split("=", 1) for variable in listed.split("\0") if variable)


@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_is_stretched(wait: str, stretched: dict[str, str]) -> None:
    command = [sys.executable, "-c", PROGRAM, WAITS[wait]]
    real, *clocks = map(float, subprocess.check_output(command, env=stretched, timeout=60).split())
    # /proc/uptime has steps of 10 ms.
    assert all(0.049 <= seconds <= (real + 0.01) / FACTOR for seconds in clocks), (real, clocks)


def test_the_clock_of_a_machine_is_stretched(stretched: dict[str, str], home: Path) -> None:
    """machine.c is preloaded first, and passes its calls on."""
    library, settings = home / "machine.so", home / "settings"
    tools.output("cc", "-std=gnu23", "-shared", "-fPIC", "-o", library, "tests/harness/machine.c")
    settings.write_bytes(bytes(32))
    both = {"LD_PRELOAD": f"{library}:{stretched['LD_PRELOAD']}", "MACHINE": str(settings)}
    test_a_wait_is_stretched("usleep", stretched | both)


def test_the_ttl_of_a_node_is_stretched(binary: str, stretched: dict[str, str]) -> None:
    """A node reads the clock of its TTLs from the vDSO, without the C library."""

    def real() -> float:
        return float(Path("/proc/uptime").read_text().split()[0])

    with new_nodes(binary, sizes=[1]) as nodes:
        nodes.start(0, env={k: v for k, v in stretched.items() if not k.startswith("LARDER_")})
        nodes.wait_ready()
        client, begun = Client((nodes.address, nodes.port(0, 3))), real()
        client.call("SET", "key", "value", "PX", 300)
        eventually("the key to expire", lambda: client.call("GET", "key") is None)
        assert real() - begun >= 0.25 * FACTOR
