"""Arguments and results that must not mislead."""

import json
import pickle
import warnings
from datetime import timedelta

from support import raises

import larder
from larder import Applied


def test_acquire_is_true(nodes, cache):
    lock = cache.lock("true")
    assert lock.acquire() is True
    lock.release()


def test_cached_warns_of_an_argument_that_its_key_lacks(nodes, cache):
    def page(user, number):
        return number

    with warnings.catch_warnings(action="error"):
        with raises(UserWarning, "lacks number"):
            cache.cached("page:{user.id}")(page)
        cache.cached("page:{user[id]}", ignore=["number"])(page)
    with raises(ValueError, "{id}"):
        cache.cached("page:{id}")(page)


def test_a_lock_of_another_keyspace_is_refused_in_a_transaction(nodes, cache):
    with cache.lock("elsewhere") as lock:
        assert cache.keyspace("default").txn([lock.is_mine()], [larder.Get("elsewhere")])
        with raises(ValueError, "keyspace"):
            cache.keyspace("other").txn([lock.is_mine()], [larder.Get("elsewhere")])


def test_an_error_keeps_its_outcome_when_it_is_rebuilt(nodes, cache):
    assert larder.OutcomeUnknown("x").applied is Applied.UNKNOWN
    error = larder.BatchFailed("x", "NO_ROOM", "RESOURCE_EXHAUSTED", Applied.YES)
    as_in_celery = type(error)(*json.loads(json.dumps(error.args)))
    for copy in as_in_celery, pickle.loads(pickle.dumps(error)):
        assert (str(copy), copy.reason, copy.applied) == ("x", "NO_ROOM", Applied.YES)


def test_each_duration_may_be_a_timedelta(nodes, cache):
    minute = timedelta(minutes=1)
    with larder.connect(timeout=minute, session_idle=minute) as client, larder.deadline(minute):
        with client.lock("timedelta", ttl=minute) as lock:
            assert not lock.wait_lost(timedelta(0))
    with raises(TypeError, "timedelta"):
        cache.set("timedelta", "x", ttl="60")


def test_the_name_of_a_keyspace_is_text(nodes, cache):
    with raises(TypeError, 'use "1"'):
        cache.keyspace(1)
    with raises(TypeError, 'use "1"'):
        larder.connect(keyspace=1)


def test_mistaken_arguments_are_refused(nodes, cache):
    for ttl in 0, -1, 1e12:
        with raises(ValueError, "TTL"):
            cache.get_or_load("mistaken", lambda: "x", ttl=ttl)
    with raises(TypeError, "then="):
        cache.txn([larder.Set("mistaken", "x")])
    with raises(TypeError, "operation"):
        cache.batch(["mistaken"])
    with raises(TypeError, "list of elements"):
        larder.ListKey("mistaken").replace("abc")
    assert cache.get("mistaken") is None
