"""TTLs, consistency levels, hashes and collections, and their entries in scans and watches."""

from support import raises, redis

import larder
from larder import Get, Set


def check(cache, *steps) -> None:
    """Each operation gives its result alone, in a batch, and in a transaction."""
    operations, expected = zip(*steps, strict=True)
    for run in (
        lambda: [cache.execute(operation) for operation in operations],
        lambda: cache.batch(operations),
        lambda: cache.txn(then=operations).results,
    ):
        results = run()
        assert results == list(expected), results
        cache.batch(larder.Delete(operation.key) for operation in operations)


def test_lists(nodes, cache):
    first, second = larder.ListKey("list:1"), larder.ListKey("list:2")
    check(
        cache,
        (first.take_into(second), None),
        (first.push("c", "d", "e", "f"), 4),
        (first.push_first("b", "a"), 6),
        (first.trim(0, -2), 1),
        (first.take(2), [b"a", b"b"]),
        (first.take(last=True), [b"e"]),
        (first.take_into(second), b"c"),
        (first.range(), [b"d"]),
        (larder.Move(first.key, second.key), True),
        (second.range(0, 0), [b"d"]),
        (first.count(), 0),
    )
    with raises(ValueError):
        first.take(0)


def test_sets(nodes, cache):
    tags = larder.SetKey("tags")
    check(
        cache,
        (tags.add("a", "b", "a"), 2),
        (tags.members(), {b"a", b"b"}),
        (tags.remove("a", "c"), 1),
        (tags.contains("a"), False),
        (tags.contains("b"), True),
        (tags.count(), 1),
        (tags.take(5), [b"b"]),
    )


def test_sorted_sets(nodes, cache):
    board = larder.SortedSetKey("board")
    check(
        cache,
        (board.add({"a": 0, "b": 2, "c": 3, "d": 4, "e": 5}), 5),
        (board.increment("b", 0.5), 2.5),
        (board.increment("e"), 6),
        (board.score("a"), 0),
        (board.score("z"), None),
        (board.rank("a"), 0),
        (board.rank("a", reverse=True), 4),
        (board.rank("z"), None),
        (board.range(0, 1, reverse=True), [(b"e", 6), (b"d", 4)]),
        (board.range_by_score(1, limit=1), [(b"b", 2.5)]),
        (board.count_by_score(3, 4), 2),
        (board.take(last=True), [(b"e", 6)]),
        (board.remove("a"), 1),
        (board.remove_range(0, 0), 1),
        (board.remove_by_score(4, 9), 1),
        (board.range(), [(b"c", 3)]),
    )


def test_hashes(nodes, cache):
    user = larder.HashKey("hash")
    check(
        cache,
        (user.get_all(), {}),
        (user.set({"a": "1", "b": "2"}), 2),
        (user.set({"c": "3"}, ttl=3600), 1),
        (user.remove("a", "z"), 1),
        (user.count(), 2),
        (user.get_all(), {b"b": b"2", b"c": b"3"}),
    )


def test_a_get_of_a_hash_is_an_error_also_in_a_batch(nodes, cache):
    redis(nodes, "HSET", "hashed", "a", "1")
    with raises(larder.BatchFailed, "hash") as caught:
        cache.batch([Get("hashed"), Get("unhashed")])
    assert caught.error.reason == "WRONG_TYPE" and caught.error.results[1] is None
    assert cache.txn(then=[Get("hashed")]).results[0].reason == "WRONG_TYPE"


def test_touch(nodes, cache):
    cache.set("touched", "x", ttl=3600)
    assert cache.touch("touched", None) and cache.get_entry("touched").ttl is None
    assert cache.execute(larder.GetAndTouch("touched", 3600)) == b"x"
    assert cache.touch("touched", 3600, extend=True) and cache.get_entry("touched").ttl > 3600
    touches = [larder.GetAndTouch(key, 3600) for key in ("touched", "untouched")]
    assert cache.batch([*touches, larder.Touch("untouched", 1)]) == [b"x", None, False]


def test_each_read_has_a_consistency(nodes, cache):
    version = cache.set("level", "x")
    for level in "lease", larder.Local(min_version=version, max_staleness=600), "local":
        assert cache.get("level", consistency=level) == b"x"
        assert cache.batch([Get("level")], consistency=level) == [b"x"]
        assert cache.execute(larder.ListKey("levels").count(), consistency=level) == 0
        assert [entry.value for entry in cache.scan("level", consistency=level)] == [b"x"]
    with raises(larder.Unavailable), larder.deadline(0.3):
        cache.get("level", consistency=larder.Local(min_version=version + 10**9))


def test_scans_and_watches_have_typed_entries(nodes, cache):
    with cache.watch(prefix="typed:") as changes:
        redis(nodes, "RPUSH", "typed:list", "a", "b")
        assert [entry.key for entry in cache.scan("typed:")] == [b"typed:list"]
        assert next(changes).entry.type == "collection"
    cache.batch(
        [
            larder.HashKey("typed:hash").replace({"a": "1"}, ttl=3600),
            larder.SetKey("typed:set").replace(["a"]),
            larder.SortedSetKey("typed:sorted_set").replace({"a": 2}),
            Set("typed:string", "a"),
        ]
    )
    for keys_only in True, False:
        entries = list(cache.scan("typed:", keys_only=keys_only))
        assert all(entry.key.decode() == f"typed:{entry.type}" for entry in entries), entries
    assert [(entry.value, entry.fields, entry.elements, entry.scores) for entry in entries] == [
        (b"", {b"a": b"1"}, None, None),
        (b"", None, [b"a", b"b"], None),
        (b"", None, [b"a"], None),
        (b"", None, [b"a"], [2]),
        (b"a", None, None, None),
    ]


def test_a_scan_joins_the_parts_of_a_large_collection(nodes, cache):
    values = [bytes([number]) * 100_000 for number in range(30)]
    cache.execute(larder.ListKey("parts:1").replace(values))
    cache.set("parts:2", "x")
    large, small = cache.scan("parts:")
    assert large.elements == values and small.value == b"x"
