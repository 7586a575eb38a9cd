"""Reads, writes, batches, scans and sessions."""

import asyncio
import re
from datetime import timedelta

from harness.timeouts import eventually
from support import command, raises

import larder
from larder import Applied, Compare, Delete, Get, Increment, Set
from larder._batch import hash_slot


def test_values_and_conditions(nodes, cache):
    assert cache.get("plain") is None and cache.get_entry("plain") is None
    version = cache.set("plain", "", ttl=timedelta(hours=1), if_absent=True)
    for consistency in "linearizable", "lease", "local":
        assert cache.get("plain", consistency=consistency) == b""
    for condition in {"if_absent": True}, {"if_version": version + 1}:
        with raises(larder.ConditionFailed):
            cache.set("plain", "x", **condition)
    cache.set("plain", "ä", keep_ttl=True, if_present=True)
    entry = cache.get_entry("plain")
    assert entry.value == "ä".encode() and 3000 < entry.ttl <= 3600
    assert cache.touch("plain", 600) and cache.get_entry("plain").ttl <= 600
    with raises(larder.LarderError) as caught:
        cache.increment("plain")
    assert (caught.error.reason, caught.error.applied) == ("NOT_A_NUMBER", Applied.NO)
    assert cache.delete("plain", if_version=entry.version) and not cache.delete("plain")


def test_arguments_that_would_change_the_meaning_are_refused(nodes, cache):
    with raises(TypeError):
        cache.set("refused", None)
    with raises(ValueError):
        cache.delete("refused", if_version=0)
    with raises(ValueError):
        cache.set("refused", "x", if_absent=True, if_version=3)
    with raises(ValueError, "TTL"):
        cache.set("refused", "x", ttl=0)
    assert cache.get("refused") is None


def test_a_batch_keeps_its_order_and_reports_each_failure(nodes, cache):
    operations = [Increment("b:1"), Get("b:1"), Delete("b:1"), Get("b:1")]
    assert cache.batch(operations) == [1, b"1", True, None]
    assert cache.batch([]) == []
    with raises(larder.BatchFailed) as caught:
        cache.batch([Set("b:2", "x", if_present=True), Increment("b:3", 5)])
    refused, total = caught.error.results
    assert isinstance(refused, larder.ConditionFailed) and total == 5
    assert caught.error.applied is Applied.YES


def test_a_batch_reads_more_than_one_response_holds(nodes, cache):
    values = {f"big:{number}": bytes([number]) * (1 << 20) for number in range(5)}
    for key, value in values.items():
        cache.set(key, value)
    assert cache.batch(map(Get, values)) == list(values.values())
    assert [entry.value for entry in cache.scan("big:", limit=4)] == list(values.values())[:4]
    assert cache.txn(then=[Get("big:1"), Get("big:2")]).results[1] == values["big:2"]


def test_a_transaction_takes_one_branch(nodes, cache):
    when = [Compare.version("t", "==", 0), Compare.absent("t")]
    assert cache.txn(when, [Increment("t")], [Get("t")]) == larder.TxnResult(True, [1])
    again = cache.txn(when, [Increment("t")], [Get("t")])
    assert not again and again.results == [b"1"]


def test_a_broken_scan_fails_instead_of_mixing_revisions(nodes, cache):
    keys = [b"scan:%d" % number for number in range(9)]
    for key in keys:
        cache.set(key, bytes(700_000))
    assert [entry.key for entry in cache.scan("scan:", reverse=True, limit=8)] == keys[:0:-1]
    scan = cache.scan("scan:")
    assert next(scan).key == keys[0]
    assert scan._inner._open.call.cancel(), "the stream had ended"
    with raises(larder.Unavailable, "interrupted"):
        list(scan)


def test_a_batch_takes_more_than_one_request_holds(nodes, cache):
    cache.batch([Set(f"wide:{number}", bytes(1 << 20)) for number in range(5)])
    assert cache.batch([Increment("many") for _ in range(1025)])[-1] == 1025
    assert cache.batch([Get("many") for _ in range(1025)]) == [b"1025"] * 1025


def test_an_unknown_relation_is_refused(nodes, cache):
    with raises(ValueError, "=="):
        Compare.value("key", "=", "value")


def test_hash_slots_are_those_of_redis_cluster(nodes, cache):
    assert hash_slot(b"123456789") == hash_slot(b"a{123456789}{b}") == 0x31C3
    assert hash_slot(b"{}a") != hash_slot(b"{}b") and hash_slot(b"{a") != hash_slot(b"a")


async def test_more_writes_than_a_session_keeps_outcomes(nodes, cache):
    sums = await asyncio.gather(*(cache.increment("window") for _ in range(1000)))
    assert sorted(sums) == list(range(1, 1001))


def test_a_closed_session_is_replaced_for_new_writes(nodes, cache):
    assert cache.increment("replaced") == 1
    cluster = cache._inner._binding.cluster()
    numbers = cluster._sessions[0]._numbers
    close = cluster.calls.pool.connection().methods["CloseSession"]
    close(larder.v1.cache_pb2.CloseSessionRequest(session=numbers.session))
    assert cache.increment("replaced") == 2
    assert cluster._sessions[0]._numbers.session != numbers.session


def test_close_ends_the_session(nodes, cache):
    def sessions():
        listed = command(nodes, "session", "list", "--output=json")
        return re.findall(r'"idle_ms": ?77000\b', listed)

    with larder.connect(session_idle=77, timeout=60) as client:
        client.set("closing", "x")
        eventually("the session", sessions)
    eventually("the end of the session", lambda: not sessions())
    with raises(larder.LarderError, "closed") as caught:
        client.set("closing", "y")
    assert caught.error.applied is Applied.NO
