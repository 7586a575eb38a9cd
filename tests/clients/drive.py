"""Runs the commands in a directory's README.md against three nodes, and kills the leader meanwhile.

    drive.py DIRECTORY [BYTES]

The program reaches the leader through a relay. The relay kills the leader once the program has sent
that many bytes, so the program is always at work at that moment. The programs send 200,000 bytes
or more, nearly all of them in the pipeline.
"""

import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / "foreign"), str(TESTS / "redis")]

from nodes import Nodes, exit_with  # noqa: E402
from service import leader  # noqa: E402

LIMIT = 600.0  # seconds for installing packages, generating code, and the program
RESULT = "sold 5000 tickets; the watch saw each of them once"


def relay(listener: socket.socket, nodes: Nodes, ordinal: int, limit: int) -> None:
    """Connects a client with a node, and kills the node after so many bytes of the client."""
    client, _ = listener.accept()
    node = socket.create_connection((nodes.address, nodes.port(ordinal, 0)))

    def answers() -> None:
        with suppress(OSError):
            while data := node.recv(65536):
                client.sendall(data)

    threading.Thread(target=answers, daemon=True).start()
    while limit > 0 and (data := client.recv(min(limit, 65536))):
        node.sendall(data)
        limit -= len(data)
    if limit == 0:
        nodes.kill(ordinal)
    listener.close()
    client.shutdown(socket.SHUT_RDWR)


def run(directory: Path, limit: int, nodes: Nodes, output: Path) -> None:
    commands = (directory / "README.md").read_text().split("```sh\n")[1].split("```")[0]
    first = leader(nodes)
    listener = socket.create_server((nodes.address, 0))
    threading.Thread(target=relay, args=(listener, nodes, first, limit), daemon=True).start()
    # The programs use the first address that works.
    endpoints = [f"{nodes.address}:{listener.getsockname()[1]}"]
    endpoints += [nodes.endpoint(ordinal) for ordinal in nodes.processes if ordinal != first]
    with open(output, "wb") as file:
        program = subprocess.Popen(
            ["bash", "-ec", commands],
            cwd=directory,
            env=os.environ | {"LARDER_ENDPOINTS": ",".join(endpoints)},
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        code = program.wait(LIMIT)
    finally:
        if program.poll() is None:
            os.killpg(program.pid, signal.SIGKILL)
            program.wait()
    assert code == 0, f"the program ended with {code}"
    assert RESULT in output.read_text(), f"the program did not print `{RESULT}`"
    assert first not in nodes.processes, "the program did not need another node"
    nodes.start(first)
    nodes.wait_ready()


def main(directory: Path, limit: int) -> None:
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="larder-clients-") as home:
        output = Path(home) / "output"
        with Nodes(os.environ["LARDER_BIN"], Path(home)) as nodes:
            try:
                nodes.start_all()
                run(directory, limit, nodes, output)
            except (AssertionError, subprocess.TimeoutExpired) as error:
                said = output.read_text() if output.exists() else ""
                exit_with(
                    error,
                    f"the nodes said:\n{nodes.logs()}\n{said}\n"
                    f"FAILED: {directory.name}, leader killed after {limit} bytes: {error}",
                )
    seconds = time.monotonic() - begun
    print(f"{directory.name}: {RESULT}; leader killed after {limit} bytes ({seconds:.0f} s)")


# Ends the nodes and the program, too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else random.randrange(1, 190_000))
