"""A WSGI application. Like many, it uses its client at import."""

import os
import time

import larder

cache = larder.connect(timeout=60)
PREFIX = os.environ["PREFIX"]
cache.increment(f"{PREFIX}imports")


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
    body = str(view[environ["PATH_INFO"]]()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
