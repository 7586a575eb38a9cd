"""The client in real application servers. The directory `hosts` has their applications."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import celery
import celery.exceptions
from harness.timeouts import TimedOut, eventually
from support import assert_lock_is_freed, raises

import larder

LIMIT = 90  # seconds for one request
# More than the native threads of gevent.
REQUESTS = 16


@contextmanager
def running(arguments: list[str], variables: dict[str, str], descriptors=()):
    """Runs a module with the applications on its path, and prints its output after a failure."""
    path = os.pathsep.join([str(Path(__file__).with_name("hosts")), os.environ["PYTHONPATH"]])
    with tempfile.TemporaryDirectory() as home, open(Path(home, "log"), "wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=home,
            env=os.environ | {"PYTHONPATH": path, "HOME": home} | variables,
            stdout=log,
            stderr=log,
            pass_fds=descriptors,
            start_new_session=True,
        )
        try:
            yield
        except BaseException as error:
            print(Path(log.name).read_text(errors="replace")[-4000:])
            if not isinstance(error, TimeoutError | celery.exceptions.TimeoutError):
                raise
        else:
            return
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        raise TimedOut(f"{arguments[0]} has not replied in {LIMIT} s")


class Server:
    def __init__(self, listener: socket.socket):
        self.address = listener.getsockname()

    def send(self, name: str) -> HTTPConnection:
        connection = HTTPConnection(*self.address, timeout=LIMIT)
        connection.request("GET", f"/{name}")
        return connection

    def get(self, name: str) -> int:
        with closing(self.send(name)) as connection:
            response = connection.getresponse()
            assert response.status == 200, f"/{name} has the status {response.status}"
            return int(response.read())


@contextmanager
def serving(prefix: str, command: str):
    """`{}` in the command stands for the descriptor of a listening socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor = listener.fileno()
        with running(command.format(descriptor).split(), {"PREFIX": prefix}, [descriptor]):
            yield Server(listener)


def gunicorn(prefix: str, arguments: str):
    return serving(prefix, f"gunicorn --bind fd://{{}} --timeout 0 {arguments}")


def check_views(get: Callable[[str], int]) -> None:
    """No counter is wrong, no lock has two holders, and concurrent misses make one query."""
    each_once = list(range(1, REQUESTS + 1))
    with ThreadPoolExecutor(REQUESTS) as threads:
        for name in "count", "locked", "loaded", "scanned":
            results = sorted(threads.map(get, [name] * REQUESTS))
            expected = each_once if name in ("count", "locked") else [1] * REQUESTS
            assert results == expected, f"{name}: {results}"


def test_host_gunicorn_with_threads(nodes, cache):
    with gunicorn("threads:", "--workers 2 --threads 8 wsgi_app") as server:
        check_views(server.get)


def test_host_gunicorn_with_gevent(nodes, cache):
    with gunicorn("gevent:", "--worker-class gevent wsgi_app") as server:
        check_views(server.get)


def test_host_gunicorn_with_preload(nodes, cache):
    with gunicorn("preload:", "--preload --workers 2 --threads 8 wsgi_app") as server:
        check_views(server.get)
    assert cache.get("preload:imports") == b"1"


def test_host_gunicorn_with_preload_and_gevent(nodes, cache):
    with gunicorn("both:", "--preload --worker-class gevent wsgi_app") as server:
        check_views(server.get)


def test_host_uwsgi_which_forks_without_hooks(nodes, cache):
    options = "--master --processes 4 --threads 2 --http-socket fd://{} --module wsgi_app"
    with serving("uwsgi:", f"run_uwsgi {options}") as server:
        # The socket of the master's connection, and the descriptor that has listed it.
        assert server.get("plugged") >= 2
        assert server.get("threads") == 1
        check_views(server.get)
        eventually("a hit of the near cache", lambda: server.get("near") > 0, LIMIT)
    assert cache.get("uwsgi:imports") == b"1"


def test_host_django_with_async_views_under_wsgi(nodes, cache):
    with gunicorn("django:", "--threads 4 django_app") as server:
        check_views(server.get)


def test_host_uvicorn_with_starlette(nodes, cache):
    with serving("starlette:", "uvicorn --fd {} starlette_app:application") as server:
        check_views(server.get)
        with ExitStack() as hang_up:
            for _ in range(3):
                hang_up.callback(server.send("hold").close)
            eventually("a holder and two waiters", lambda: server.get("queued") == 3, LIMIT)
        assert_lock_is_freed(cache, "starlette:held")


def test_host_celery_with_prefork(nodes, cache):
    broker = f"redis://{nodes.address}:{nodes.port(0, 3)}/0"
    worker = "celery --app celery_app worker --concurrency 2 --without-mingle --without-gossip"
    with (
        running(worker.split(), {"PREFIX": "celery:", "BROKER": broker}),
        celery.Celery(broker=broker, backend=broker) as app,
    ):
        for name, expected in {"count": [1, 2, 3], "locked": [1, 2, 3], "loaded": [1] * 3}.items():
            tasks = [app.send_task("view", [name]) for _ in expected]
            assert sorted(task.get(LIMIT) for task in tasks) == expected, name
        with raises(larder.OutcomeUnknown) as caught:
            app.send_task("fail").get(LIMIT)
        assert caught.error.applied is larder.Applied.UNKNOWN
