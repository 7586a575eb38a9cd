"""Runs a proxy with its configuration from this directory, in front of the nodes of a test."""

import os
import re
import signal
import socket
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from harness.nodes import Nodes
from harness.timeouts import eventually

HERE = Path(__file__).resolve().parent
FILES = {
    "nginx": ["nginx.conf"],
    "haproxy": ["haproxy.cfg"],
    "envoy": ["envoy.yaml"],
    "traefik": ["traefik.yaml", "traefik-routes.yaml"],
}
# Each proxy stays in the foreground, and runs in the directory with its configuration.
ARGUMENTS = {
    "nginx": ["-p", ".", "-c", "nginx.conf", "-e", "stderr", "-g", "daemon off; pid nginx.pid;"],
    "haproxy": ["-db", "-f", "haproxy.cfg"],
    "envoy": ["-c", "envoy.yaml", "-l", "warn", "--concurrency", "1", "--disable-hot-restart"],
    "traefik": ["--configFile=traefik.yaml"],
}
# The port on which the configurations listen.
PORT = "8400"
# Changes after which a proxy ends a watch within 0.3 s of silence, and no other call.
WATCH_TIMEOUT = {
    "nginx": {
        "location / {": r"location ~ /Watch$ { grpc_pass larder; grpc_read_timeout 300ms; } \g<0>",
        # Otherwise a stall of a second takes all three nodes out for 10 s.
        r"(server \S+:74\d0);": r"\1 max_fails=0;",
    },
    "haproxy": {
        "mode http": r"\g<0>\n    http-request set-timeout server 300ms if { path_end /Watch }"
    },
    "envoy": {
        r"( +)- match: {prefix: /}": r"\1- match: {path: /larder.v1.Cache/Watch}\n"
        r"\1  route: {cluster: larder, timeout: 0.3s}\n\g<0>"
    },
}


def configuration(name: str) -> str:
    return "\n".join((HERE / file).read_text() for file in FILES[name])


def watch_calls(nodes: Nodes) -> int:
    """The number of Watch calls so far, by the metrics of all nodes."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    counts = []
    for ordinal in nodes.processes:
        url = f"http://{nodes.address}:{nodes.port(ordinal, 2)}/metrics"
        with opener.open(url, timeout=10) as response:
            metrics = response.read().decode()
        counts += re.findall(r'larder_requests_total{[^}]*method="Watch"[^}]*} (\d+)', metrics)
    return sum(map(int, counts))


def free_port(address: str) -> int:
    """No other test uses the address of the nodes, so the port stays free."""
    with socket.create_server((address, 0)) as listener:
        return listener.getsockname()[1]


@contextmanager
def running(name: str, nodes: Nodes, changes: Mapping[str, str] | None = None) -> Iterator[str]:
    """Yields the proxy's endpoint. `changes` maps patterns in the configuration to replacements."""
    home = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=nodes.home))
    port = free_port(nodes.address)
    changes = {r"127\.0\.0\.1": nodes.address, PORT + r"\b": str(port), **(changes or {})}
    for pattern in changes:
        assert re.search(pattern, configuration(name)), f"{name} has no `{pattern}`"
    for file in FILES[name]:
        text = (HERE / file).read_text()
        for pattern, replacement in changes.items():
            text = re.sub(pattern, replacement, text)
        (home / file).write_text(text)
    with open(home / "proxy.log", "wb") as log:
        process = subprocess.Popen(
            [name, *ARGUMENTS[name]], cwd=home, stdout=log, stderr=log, start_new_session=True
        )

    def listens_or_ended() -> bool:
        if process.poll() is None:
            socket.create_connection((nodes.address, port)).close()
        return True

    try:
        eventually(f"{name} to listen", listens_or_ended)
        assert process.poll() is None, f"{name} ended with {process.returncode}"
        yield f"{nodes.address}:{port}"
    except Exception as error:
        said = (home / "proxy.log").read_text(errors="replace")
        error.add_note(f"{name} said:\n{said[-2000:]}")
        raise
    finally:
        # The group includes the workers of nginx.
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
