"""A WSGI application. Like many, it uses its client at import."""

import os
import sys
import threading
import time

import grpc

import larder


class SlowListing(grpc.UnaryUnaryClientInterceptor):
    """The first write lists the shards in the background, which must end before a fork."""

    def intercept_unary_unary(self, continuation, details, request):
        if details.method.endswith("ListShards"):
            time.sleep(0.4)
        return continuation(details, request)


PREFIX = os.environ["PREFIX"]
cache = larder.connect(timeout=60, interceptors=[SlowListing()] if PREFIX == "uwsgi:" else [])
cache.increment(f"{PREFIX}imports")
OPEN_AT_IMPORT = list(map(int, os.listdir("/dev/fd")))

near = cache.near_cache(f"{PREFIX}imports", max_staleness=60)
if "uwsgi" in sys.modules:
    near.get(f"{PREFIX}imports")
    # uWSGI releases the GIL before it forks, so no thread may be left that could take it.
    end = time.monotonic() + 30
    while threading.active_count() > 1 and time.monotonic() < end:
        time.sleep(0.01)
THREADS_AT_IMPORT = threading.active_count()


def near_hits() -> int:
    assert near.get(f"{PREFIX}imports") == b"1"
    return near.stats().hits


def plugged() -> int:
    """How many descriptors of the importing process lead to the null device here."""
    paths = (os.path.realpath(f"/dev/fd/{number}") for number in OPEN_AT_IMPORT if number > 2)
    return sum(path == os.devnull for path in paths)


def count() -> int:
    return cache.increment(f"{PREFIX}count")


def locked() -> int:
    """Loses updates unless the lock has one holder."""
    with cache.lock(f"{PREFIX}lock", ttl=60, wait=None):
        total = int(cache.get(f"{PREFIX}locked") or 0) + 1
        cache.set(f"{PREFIX}locked", str(total))
    return total


@cache.cached(f"{PREFIX}loaded", lease=60)
def loaded() -> int:
    time.sleep(0.1)  # Lets the requests overlap.
    return cache.increment(f"{PREFIX}queries")


def scanned() -> int:
    return len(list(cache.scan(f"{PREFIX}imports")))


def application(environ, start_response):
    view = {"/count": count, "/locked": locked, "/loaded": loaded, "/scanned": scanned}
    view |= {"/plugged": plugged, "/near": near_hits, "/threads": lambda: THREADS_AT_IMPORT}
    body = str(view[environ["PATH_INFO"]]()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
