"""DUMP and RESTORE: values go from Redis to Larder and back, whatever form Redis has given them."""

from harness.resp import Connection

# How each type is read as a whole.
READS = [
    ["GET"], ["HGETALL"], ["LRANGE", "0", "-1"], ["SMEMBERS"], ["ZRANGE", "0", "-1", "WITHSCORES"],
    ["XRANGE", "-", "+"], ["XPENDING", "g"], ["XPENDING", "other"],
]
LONG = "many equal words, " * 500


def values() -> list:
    """Commands that write keys, in all sizes and forms."""
    numbers = [str(number) for number in range(-300, 300, 7)]
    made = [
        ["SET", "text", "hello"], ["SET", "empty", ""], ["SET", "long", LONG], ["SET", "binary", "\0\1é"],
        *(["SET", f"number{number}", number] for number in ("7", "-129", "40000", "-3000000000", "007")),
        ["RPUSH", "list", "", "1", "-2", "300", "-70000", "5000000000", "x" * 70, "word"],
        ["RPUSH", "long-list", *numbers, LONG, *numbers], ["SADD", "few-numbers", "1", "2"],
        ["SADD", "numbers", *numbers, "9000000000"], ["SADD", "set", "a", "b", "x" * 300],
        ["ZADD", "sorted", "1.5", "a", "-inf", "b", "inf", "c", "3", "7"],
        ["HSET", "hash", "f", "1", "g", LONG, "", "-5"],
        ["ZADD", "long-sorted", *(part for at in range(500) for part in (f"{at / 8}", f"member{at}"))],
        ["HSET", "long-hash", *(part for at in range(600) for part in (f"field{at}", f"{at}"))],
        ["SADD", "long-set", *(f"member{at}" for at in range(700))],
    ]
    for at in range(1, 250):
        # Neighbours with the same fields share them in Redis.
        fields = ["f", f"{at}", "g", "x"] if at % 10 else ["h", f"{at}"]
        made.append(["XADD", "stream", f"{1000 + at // 3}-{at}", *fields])
    return [
        *made, ["XDEL", "stream", "1003-10"], ["XGROUP", "CREATE", "stream", "g", "0"],
        ["XREADGROUP", "GROUP", "g", "c", "COUNT", "5", "STREAMS", "stream", ">"],
        ["XREADGROUP", "GROUP", "g", "d", "COUNT", "2", "STREAMS", "stream", ">"],
        ["XACK", "stream", "g", "1000-1"], ["XGROUP", "CREATE", "stream", "other", "$"],
    ]


def content(connection: Connection, key: str) -> list:
    """All that commands tell of a key, in an order of its own."""
    found = []
    for name, *options in READS:
        found.append(sorted(connection.ask(name, key, *options).split(b"\r\n")))
    return found


def bulk(reply: bytes) -> bytes:
    return reply.split(b"\r\n", 1)[1][:-2]


def run(larder: tuple, redis: tuple) -> None:
    ours, theirs = (Connection(*address) for address in (larder, redis))
    for connection in (ours, theirs):
        connection.ask("FLUSHDB")
    for command in values():
        reply = theirs.ask(*command)
        assert not reply.startswith(b"-"), (command, reply)
    keys = sorted({command[1] for command in values() if command[0][0] != "X"} | {"stream"})
    for key in keys:
        expected, payload = content(theirs, key), bulk(theirs.ask("DUMP", key))
        assert ours.ask("RESTORE", key, "0", payload) == b"+OK\r\n", key
        found = content(ours, key)
        for read, one, other in zip(READS, found, expected):
            assert one == other, f"{key}, {read[0]}\nLarder: {one}\nRedis:  {other}"
        assert ours.ask("RESTORE", key, "0", payload).startswith(b"-BUSYKEY"), key
        assert theirs.ask("RESTORE", key, "90000", bulk(ours.ask("DUMP", key)), "REPLACE") == b"+OK\r\n", key
        assert content(theirs, key) == expected, f"{key} came back as {content(theirs, key)}"
        damaged = payload[:5] + bytes([payload[5] ^ 1]) + payload[6:]
        assert ours.ask("RESTORE", key, "0", damaged, "REPLACE") == \
            b"-ERR DUMP payload version or checksum are wrong\r\n"
        assert content(ours, key) == expected, "a damaged payload changes nothing"
    assert ours.ask("RESTORE", "text", "100000", bulk(theirs.ask("DUMP", "list")), "REPLACE") == b"+OK\r\n"
    assert 90 <= int(ours.ask("TTL", "text")[1:]) <= 100
    assert ours.ask("RESTORE", "text", "4000000000000", payload, "ABSTTL", "REPLACE") == b"+OK\r\n"
    assert abs(int(ours.ask("EXPIRETIME", "text")[1:]) - 4_000_000_000) <= 1
    assert ours.ask("RESTORE", "text", "5", payload, "ABSTTL", "REPLACE") == b"+OK\r\n"
    assert ours.ask("EXISTS", "text") == b":0\r\n"
    code = "#!lua name=dumped\nredis.register_function('seven', function() return 7 end)"
    theirs.ask("FUNCTION", "FLUSH")
    theirs.ask("FUNCTION", "LOAD", code)
    assert ours.ask("FUNCTION", "RESTORE", bulk(theirs.ask("FUNCTION", "DUMP")), "FLUSH") == b"+OK\r\n"
    assert ours.ask("FCALL", "seven", "0") == b":7\r\n"
    assert theirs.ask("FUNCTION", "RESTORE", bulk(ours.ask("FUNCTION", "DUMP")), "REPLACE") == b"+OK\r\n"
    for connection in (ours, theirs):
        connection.ask("FUNCTION", "FLUSH")
        connection.ask("FLUSHDB")
        connection.close()
    print(f"{len(keys)} values went from Redis to Larder and back by DUMP and RESTORE")
