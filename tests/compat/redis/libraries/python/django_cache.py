"""Django's cache: writes while a node dies, then all methods of `django.core.cache`.

    django_cache.py BACKEND

The backend is Django's own, or the one of django-redis.
"""

import os
import sys

from django.conf import settings
from django.core.cache import cache
from redis import RedisError

from leader import was_killed

BACKEND = sys.argv[1]
settings.configure(
    CACHES={
        "default": {"BACKEND": BACKEND, "LOCATION": os.environ["REDIS_URL"], "TIMEOUT": 3600}
    }
)


def written_meanwhile() -> tuple[int, int]:
    written, failed = {}, 0
    while not was_killed():
        key = f"key-{len(written)}"
        value = {"name": key, "tags": [1, 2.5, None]}
        try:
            cache.set(key, value)
        except RedisError:
            failed += 1
            continue
        written[key] = value
        if len(written) == 100:
            print("ready", flush=True)
    assert cache.get_many(written) == written
    return len(written), failed


def all_methods() -> None:
    many = {f"many-{number}": number for number in range(200)}
    assert not cache.set_many(many, timeout=60)  # the keys that failed
    assert cache.get_many(many) == many
    cache.delete_many(many)
    assert cache.get_many(many) == {}

    assert cache.add("greeting", "hello") and not cache.add("greeting", "bye")
    assert cache.get("greeting") == "hello" and "greeting" in cache
    assert cache.get("nothing", "a default") == "a default"
    assert cache.get_or_set("computed", lambda: 42) == 42
    assert cache.get_or_set("computed", lambda: 43) == 42

    cache.set("hits", 1)
    assert cache.incr("hits", 9) == 10 and cache.decr("hits") == 9
    try:
        cache.incr("nothing")
        raise AssertionError("a missing number was incremented")
    except ValueError:
        pass

    cache.set("greeting", "hello again", version=2)
    assert cache.get("greeting") == "hello" and cache.get("greeting", version=2) == "hello again"
    assert cache.incr_version("greeting", version=2) == 3
    assert cache.get("greeting", version=3) == "hello again"

    assert cache.touch("greeting", 60) and not cache.touch("nothing", 60)
    cache.touch("greeting", 0)
    assert cache.get("greeting") is None
    cache.set("short", "lived", timeout=0)
    assert not cache.has_key("short")


def more_of_django_redis() -> None:
    cache.set("user-1", "a", timeout=60)
    cache.set("user-2", "b", timeout=None)
    assert 55 <= cache.ttl("user-1") <= 60 and cache.ttl("user-2") is None
    assert sorted(cache.iter_keys("user-*")) == ["user-1", "user-2"]
    with cache.lock("work", timeout=30):
        assert not cache.lock("work", timeout=30).acquire(blocking=False)
    assert cache.delete_pattern("user-*") == 2 and cache.keys("user-*") == []


count, failed = written_meanwhile()
all_methods()
if BACKEND.startswith("django_redis"):
    more_of_django_redis()
cache.clear()
assert cache.get("computed") is None
print(f"kept {count} writes, {failed} failed; all methods of the cache")
