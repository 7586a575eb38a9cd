"""The same random commands to Larder and to Redis: the replies must be the same bytes.

docs/redis-commands.md lists the differences. The commands here avoid them.
"""

import random
import re
import time

from harness.resp import Connection

KEYS = ["a", "b", "c", "d", "e:1", "e:2"]
VALUES = [
    "", "0", "7", "-12", "10.5", "hello", "x" * 50, "9223372036854775807", "007", " 1", "a\r\nb",
]
SECONDS = ["100", "100000", "0", "-5", "x", ""]
# Two equal times would make GT and LT depend on the millisecond in which a command arrives.
TIMES = range(100_000, 4_000_000_000, 7_000)
SCRIPTS = [
    "return redis.call('GET', KEYS[1])",
    "return {redis.call('SET', KEYS[1], ARGV[1]), redis.call('GET', KEYS[1])}",
    "return redis.call('SET', KEYS[1], ARGV[1], 'NX')",
    "return redis.pcall('INCR', KEYS[1])",
    "local n = redis.call('INCR', KEYS[1]) if n > 5 then redis.call('DEL', KEYS[1]) end return n",
    "return redis.call('MGET', KEYS[1], 'none')",
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end",
    "return {1.9, -1.9, true, false, {KEYS[1], {}}, #KEYS, ARGV[1] .. '!', nil, 7}",
    "return tonumber(ARGV[1])",
    "return redis.error_reply('MY error')",
    "return {ok = 'fine'}",
    "return {{ok = 'a'}, {err = 'b'}}",
    "return redis.error_reply('-locked')",
    "return {{double = 0.5}, {map = {a = ARGV[1]}}, {set = {b = true}}}",
    "redis.setresp(3) return {true, redis.call('HGETALL', 'h'), {big_number = '7'}}",
    "return {pcall(redis.call, 'INCR', KEYS[1])}",
    "#!lua flags=no-writes\nreturn redis.call('SET', KEYS[1], 1)",
    "return cjson.encode({ARGV, #KEYS, cjson.decode('[1.5, null]')})",
    "return {string.gsub(ARGV[1] or '7', '(%d)', '%1%1'), redis.call('PING')}",
    "return redis.call('SELECT', 0)",
    "return {struct.pack('>I2c0bHs!4iLx', 3, 'abc', -2, 65535, ARGV[1], 7, 8), "
    "struct.size('!4bi>hd')}",
    "return {struct.pack('<di', ARGV[1] or '7', ' 0x10 '), bit.bor('0x10', ARGV[1] or 1)}",
    "local a, b, c, d = struct.unpack('>Hc0', '\\0\\2xyz') "
    "return {a, b, c or -1, struct.unpack('<lf', struct.pack('<lf', -9, 0.5))}",
    "return {struct.unpack('>i3I3dB', struct.pack('>i3I3dB', -5, 70000, 1.5, 200)), 1}",
]
FIELDS = ["f", "g", "", "n"]
# Some of these together make a hash that is stored in another way.
LARGE = [letter * 30_000 for letter in "xyz"]
SCORES = ["0", "1", "-2", "1.5", "0.25", "100", "inf", "-inf", "1e3", "0x1F", "x", ""]
# One score for all, as ranges of names need it.
SAME_SCORE = "s0"
LIBRARIES = [
    "#!lua name=one\nlocal function about(keys, args) "
    "return {#keys, args[1] or 'none', keys[1]} end "
    "redis.register_function('f', about)",
    "#!lua name=one\nlocal function add(keys, args) "
    "return redis.call('INCRBY', keys[1], args[1]) end redis.register_function('add', add) "
    "redis.register_function{function_name='get', flags={'no-writes'}, description='gets', "
    "callback=function(keys) return redis.call('GET', keys[1]) end}",
    "#!lua name=two\nredis.register_function('f', function() return 2 end)",
    "#!lua name=bad\nredis.call('GET', 'a')", "#!lua name=none\nlocal a = 1", "return 1",
    "#!lua\nreturn 1", "#!lua name=a-b\nreturn 1",
    "#!lua name=twice\nredis.register_function('g', print)",
]
LENGTH = 60  # commands in a sequence


def groups(choice, key) -> list:
    """One random command of each kind on groups of consumers."""
    group = lambda: choice(["g", "g", "h"])
    consumer = lambda: choice(["c", "d"])
    new = lambda: choice(["1-1", "2-*", "5-0", "5-*", "9-9", "11-*"])
    one = lambda: choice(["1-1", "1-2", "2-0", "5-0", "5-1", "9-9", "11-0"])
    after = lambda: choice([">", ">", ">", "0", "1-2", "5"])
    count = lambda: choice([[], ["COUNT", "1"], ["COUNT", "2"]])
    idle = lambda: choice(["0", "0", "0", "9000000", "x"])
    claim = lambda: choice([[], ["JUSTID"], ["FORCE"], ["FORCE", "RETRYCOUNT", "3"],
                            ["IDLE", "10000000"], ["LASTID", "5-0"], ["NOPE"]])
    # The times in the replies differ. A consumer that has got nothing exists since Redis 7.2.
    pending = "local found = {} for _, one in ipairs(redis.call('XPENDING', KEYS[1], 'g', '-', '+', 9)) " \
              "do found[#found + 1] = {one[1], one[2], one[4]} end return found"
    described = "local found = {} for _, one in ipairs(redis.call('XINFO', 'CONSUMERS', KEYS[1], 'g')) " \
                "do if one[4] > 0 then found[#found + 1] = {one[2], one[4]} end end return found"
    # Redis also has figures of its own tree there.
    about = "local found, s = {}, redis.call('XINFO', 'STREAM', KEYS[1]) for at = 1, 20, 2 do " \
            "if not string.find(s[at], 'radix') then found[#found + 1] = s[at + 1] end end return found"
    return [
        ["EVAL", about, "1", key()],
        ["XGROUP", "CREATE", key(), group(), choice(["0", "$", "2-0", "x"]), *choice([[], ["MKSTREAM"]])],
        ["XGROUP", "CREATE", key(), "g", "0", "MKSTREAM"], ["XADD", key(), new(), "f", "1"],
        ["XADD", key(), new(), "f", "1"], ["XGROUP", "SETID", key(), group(), choice(["0", "$", "5", "-", "+"])],
        ["XGROUP", "DESTROY", key(), "h"], ["XGROUP", "CREATECONSUMER", key(), group(), consumer()],
        ["XGROUP", "DELCONSUMER", key(), group(), consumer()],
        ["XREADGROUP", "GROUP", group(), consumer(), *count(), *choice([[], ["NOACK"]]), "STREAMS", key(), after()],
        ["XREADGROUP", "GROUP", "g", consumer(), *count(), "STREAMS", key(), key(), after(), after()],
        ["XACK", key(), group(), one(), one()], ["XACK", key(), "g", one()],
        ["XPENDING", key(), group()], ["EVAL", pending, "1", key()], ["EVAL", described, "1", key()],
        ["XCLAIM", key(), group(), consumer(), idle(), one(), one(), *claim()],
        ["XAUTOCLAIM", key(), group(), consumer(), idle(), choice(["0", "(1-1", "5"]), *count(),
         *choice([[], ["JUSTID"]])],
        ["XDEL", key(), one()], ["XTRIM", key(), "MAXLEN", choice(["0", "1", "2"])], ["XLEN", key()],
        ["XRANGE", key(), "-", "+"], ["COPY", key(), key(), "REPLACE"],
    ]


def streams(choice, key) -> list:
    """One random command of each kind on streams."""
    new = lambda: choice(["1-1", "1-2", "2-*", "2", "5-0", "5-*", "9-9", "0-0", "x", "1-1-1"])
    bound = lambda: choice(["-", "+", "0", "1", "1-1", "(1-2", "2", "(5", "9-9", "x", "(0-0"])
    trim = lambda: choice([[], ["MAXLEN", "2"], ["MAXLEN", "~", "3"], ["NOMKSTREAM"],
                           ["MINID", "=", "0-1"], ["LIMIT", "1"], ["MAXLEN", "-1"]])
    count = lambda: choice([[], [], ["COUNT", "1"], ["COUNT", "0"], ["COUNT", "-1"], ["COUNT"]])
    return [
        ["XADD", key(), *trim(), new(), "f", "1"], ["XADD", key(), new(), "f", "", "f", "2"],
        ["XADD", key(), new(), "f", "1", "g"], ["XLEN", key()],
        ["XRANGE", key(), bound(), bound(), *count()], ["XRANGE", key(), "-", "+"],
        ["XREVRANGE", key(), bound(), bound(), *count()], ["XTRIM", key(), "MAXLEN", "2"],
        ["XREAD", "STREAMS", key(), key(), choice(["1", "1-2", "5-0"]), choice(["0", "1-1", "$"])],
        ["XSETID", key(), choice(["9-9", "20-0", "1-1", "x"])],
        ["XSETID", key(), "30-0", "ENTRIESADDED", choice(["0", "50"]), "MAXDELETEDID", choice(["2-2", "40-0"])],
        ["XREAD", "COUNT", "1", "STREAMS", key(), "0"], ["XREAD", "STREAMS", key(), "0", "1"],
    ]


def elements(choice) -> list:
    """One random command of each kind on sets, sorted sets and lists."""
    key = lambda: choice(["a", "b", "l", "m", "s", "t", "z", "y"])
    item = lambda: choice(["", "0", "a", "b", "c", "dd", "x" * 50, "7"])
    # Larder checks all arguments before it looks at the key.
    place = lambda: choice(["0", "1", "2", "-1", "-2", "5", "-9", "100"])
    count = lambda: choice(["0", "1", "2", "-1", "100", "x"])
    score = lambda: choice(SCORES)
    bound = lambda: choice(["-inf", "+inf", "0", "(0", "1.5", "(1.5", "100", "x"])
    name = lambda: choice(["-", "+", "[a", "(a", "[c", "(dd", "[", "a"])
    rule = lambda: choice([[], [], ["NX"], ["XX"], ["GT"], ["LT"], ["CH"], ["XX", "CH"], ["INCR"],
                           ["NX", "XX"], ["GT", "LT"], ["NX", "GT"], ["XX", "GT", "INCR"]])
    limit = lambda: choice([[], [], ["LIMIT", place(), place()], ["LIMIT", "1"]])
    scores = lambda: choice([[], ["WITHSCORES"]])
    side = lambda: choice(["LEFT", "RIGHT", "right", "up"])
    several = lambda: choice([["1", key()], ["2", key(), key()], ["3", key()], ["0", key()], ["x"]])
    weights = lambda: choice([[], ["AGGREGATE", "MIN"], ["AGGREGATE", "MAX"]])
    return [
        ["SADD", key(), item()], ["SADD", key(), item(), item(), item()], ["SREM", key(), item()],
        ["SREM", key(), item(), item()], ["SCARD", key()], ["SISMEMBER", key(), item()],
        ["SMISMEMBER", key(), item(), item()], ["SMEMBERS", key()], ["SMOVE", key(), key(), item()],
        ["SPOP", "none"], ["SPOP", "none", count()], ["SRANDMEMBER", "none", count()],
        ["SPOP", key(), "100"], ["SRANDMEMBER", key(), "100"],
        ["SSCAN", key(), choice(["0", "x"]), "COUNT", choice(["1", "100"])],
        ["SINTER", key(), key()], ["SUNION", key(), key(), key()], ["SDIFF", key(), key()],
        ["SINTERSTORE", key(), key(), key()], ["SUNIONSTORE", key(), key(), key()],
        ["SDIFFSTORE", key(), key(), key()],
        ["SINTERCARD", *several(), *choice([[], ["LIMIT", "0"], ["LIMIT", "1"]])],
        ["ZADD", key(), *rule(), score(), item()], ["ZADD", key(), score(), item(), score(), item()],
        ["ZADD", key(), "1", item(), "2", item(), "3", item()], ["ZADD", key(), "1"],
        ["ZADD", SAME_SCORE, "0", item(), "0", item()], ["ZINCRBY", key(), score(), item()],
        ["ZREM", key(), item(), item()], ["ZCARD", key()], ["ZSCORE", key(), item()],
        ["ZMSCORE", key(), item(), item()], ["ZRANK", key(), item()], ["ZREVRANK", key(), item()],
        ["ZCOUNT", key(), bound(), bound()], ["ZLEXCOUNT", SAME_SCORE, name(), name()],
        ["ZRANGE", key(), place(), place(), *scores()], ["ZREVRANGE", key(), place(), place(), *scores()],
        ["ZRANGE", key(), place(), place(), "REV"],
        ["ZRANGE", key(), bound(), bound(), "BYSCORE", *limit(), *scores()],
        ["ZRANGE", key(), bound(), bound(), "BYSCORE", "REV", *limit()],
        ["ZRANGE", SAME_SCORE, name(), name(), "BYLEX", *limit(), *scores()],
        ["ZRANGE", key(), place(), place(), "LIMIT", "0", "1"], ["ZRANGE", key(), "0", "x"],
        ["ZRANGE", key(), "0", "1", "nope"],
        ["ZRANGEBYSCORE", key(), bound(), bound(), *limit(), *scores()],
        ["ZREVRANGEBYSCORE", key(), bound(), bound(), *limit(), *scores()],
        ["ZRANGEBYLEX", SAME_SCORE, name(), name(), *limit()],
        ["ZREVRANGEBYLEX", SAME_SCORE, name(), name(), *limit()],
        ["ZRANGESTORE", key(), key(), place(), place()],
        ["ZRANGESTORE", key(), key(), bound(), bound(), "BYSCORE", *limit()],
        ["ZREMRANGEBYRANK", key(), place(), place()], ["ZREMRANGEBYSCORE", key(), bound(), bound()],
        ["ZREMRANGEBYLEX", SAME_SCORE, name(), name()],
        ["ZPOPMIN", key()], ["ZPOPMAX", key()], ["ZPOPMIN", key(), count()], ["ZPOPMAX", key(), count()],
        ["ZRANDMEMBER", "none"], ["ZRANDMEMBER", "none", count()],
        ["ZUNION", *several(), *weights(), *scores()], ["ZINTER", *several(), *weights(), *scores()],
        ["ZDIFF", *several(), *scores()], ["ZUNIONSTORE", key(), *several(), *weights()],
        ["ZINTERSTORE", key(), *several(), *weights()], ["ZDIFFSTORE", key(), *several()],
        ["ZUNIONSTORE", key(), "2", key(), key(), "WEIGHTS", "2", "0.5"],
        ["ZUNION", "2", "none", "z", "WEIGHTS", "2", "x"], ["ZINTER", "1", "none", "WEIGHTS"],
        ["ZINTERCARD", *several(), *choice([[], ["LIMIT", "0"], ["LIMIT", "1"]])],
        ["ZMPOP", *several(), choice(["MIN", "MAX", "no"]), *choice([[], ["COUNT", count()]])],
        ["LPUSH", key(), item()], ["RPUSH", key(), item(), item(), item()], ["LPUSHX", key(), item()],
        ["RPUSHX", key(), item()], ["LPOP", key()], ["RPOP", key()], ["LPOP", key(), count()],
        ["RPOP", key(), "1", "1"],
        ["RPOP", key(), count()], ["LLEN", key()], ["LINDEX", key(), place()],
        ["LSET", key(), place(), item()], ["LRANGE", key(), place(), place()], ["LRANGE", key(), "0", "-1"],
        ["LTRIM", key(), place(), place()], ["LREM", key(), count(), item()],
        ["LINSERT", key(), choice(["BEFORE", "AFTER", "x"]), item(), item()],
        ["LPOS", key(), item(), *choice([[], ["RANK", place()], ["COUNT", count()],
                                          ["RANK", "-1", "COUNT", "0"], ["MAXLEN", count()]])],
        ["LMOVE", key(), key(), side(), side()], ["RPOPLPUSH", key(), key()],
        ["LMPOP", *several(), side(), *choice([[], ["COUNT", count()]])],
        *streams(choice, lambda: choice(["l", "x", "x", "y"])),
        ["TYPE", key()], ["RENAME", key(), key()], ["COPY", key(), key(), "REPLACE"], ["GET", key()],
        ["SET", key(), item()], ["DEL", key()], ["HGET", key(), item()], ["EXPIRE", key(), "100000"],
        ["TTL", key()], ["APPEND", key(), item()], ["HSET", key(), item(), item()], ["INCR", key()],
    ]


def others(choice) -> list:
    """One random command of each kind on bits, counters of different elements, places, and more."""
    key = lambda: choice(["a", "b", "c", "l", "s", "z"])
    bits = lambda: choice(["a", "b", "bits"])
    counter = lambda: choice(["p", "q", "r", "text"])
    offset = lambda: choice(["0", "1", "7", "8", "100", "4000", "-1", "x", "4294967296"])
    place = lambda: choice(["0", "1", "2", "-1", "-2", "5", "-9", "100"])
    unit = lambda: choice([[], [], ["BYTE"], ["bit"]])
    words = [str(number) for number in range(200)]
    member = lambda: choice(["m0", "m1", "m2", "m3"])
    # No two members have the same distance.
    at = lambda name: [choice(["13.361389", "2.35", "-179.95", "179.97", "0", "181", "x"]),
                       choice([f"{38.1 + int(name[1]) / 7}", f"{-84 + int(name[1]) / 9}"]), name]
    size = lambda: choice(["0", "10", "500", "3000", "20000", "-1", "x"])
    shape = lambda: choice([["BYRADIUS", size(), choice(["km", "mi", "M", "yd"])],
                            ["BYBOX", size(), size(), choice(["km", "ft"])], []])
    # Larder checks all arguments before it looks for the member.
    near = lambda: choice([["FROMMEMBER", member(), "BYRADIUS", choice(["10", "3000"]), "km"],
                           ["FROMLONLAT", "15", "37", *shape()], ["FROMLONLAT", "-179.9", "-83", *shape()]])
    order = lambda: choice([["ASC"], ["DESC"], ["ASC", "COUNT", "2"], ["COUNT", "1"], ["ASC", "COUNT", "0"]])
    extra = lambda: choice([[], ["WITHDIST"], ["WITHCOORD"], ["WITHHASH"], ["WITHDIST", "WITHCOORD", "WITHHASH"]])
    sort = lambda: choice([[], ["ASC"], ["DESC"], ["ALPHA"], ["ALPHA", "DESC"], ["LIMIT", place(), place()],
                           ["BY", "w_*"], ["BY", "w_*", "DESC", "GET", "#", "GET", "w_*", "GET", "h_*->f"],
                           ["BY", "h_*->f"], ["GET", "none"], ["GET", "h_*->none"], ["LIMIT", "1"], ["x"]])
    item = lambda: choice(["1", "2", "3", "10", "-5", "1.5", "", "two"])
    text = lambda: choice(["ohmytext", "mynewtext", "", "abcbdab", "bdcaba", "x" * 40])
    return [
        ["SETBIT", bits(), offset(), choice(["0", "1", "1", "2"])], ["GETBIT", bits(), offset()],
        ["BITCOUNT", bits()], ["BITCOUNT", bits(), place(), place(), *unit()],
        ["BITPOS", bits(), choice(["0", "1"])], ["BITPOS", bits(), choice(["0", "1"]), place()],
        ["BITPOS", bits(), choice(["0", "1", "2"]), place(), place(), *unit()],
        ["BITOP", choice(["AND", "or", "XOR", "NOT", "x"]), bits(), bits(), bits()],
        ["BITOP", "NOT", bits(), bits()], ["GET", bits()], ["SET", bits(), choice(VALUES)],
        ["PFADD", counter(), *(choice(words) for _ in range(20))], ["PFADD", counter()], ["SET", "text", "HYLL"],
        ["PFCOUNT", counter()], ["PFCOUNT", counter(), counter()], ["PFMERGE", counter(), counter(), counter()],
        ["GEOADD", "g", *at(member()), *at(member())], ["GEOADD", "g", *at("m1")], ["GEOADD", "g", *at("m2")],
        ["GEOADD", "g", *choice([["NX"], ["XX", "CH"], ["NX", "XX"]]), *at(member())],
        ["GEOPOS", "g", member(), "none"], ["GEOHASH", "g", member(), "none"],
        ["GEODIST", "g", member(), member(), *choice([[], ["km"], ["yd"]])],
        ["GEOSEARCH", "g", *near(), choice(["ASC", "DESC"]), *extra()],
        ["GEOSEARCH", "g", "FROMLONLAT", "15", "37", "BYBOX", size(), "9000", "km", *order(), *extra()],
        ["GEOSEARCHSTORE", "found", "g", *near(), *choice([[], ["STOREDIST"]])],
        ["GEORADIUS", "g", "15", "37", size(), "km", *order(), *extra()],
        ["GEORADIUSBYMEMBER", "g", member(), "5000", "km", choice(["ASC", "DESC"]), *choice([[], ["STORE", "found"]])],
        ["GEORADIUS_RO", "g", "15", "37", "900", "km", "ASC", *choice([[], ["STORE", "found"]])],
        ["ZRANGE", "found", "0", "-1"], ["ZRANGE", "g", "0", "-1", "WITHSCORES"],
        ["SORT", key(), *sort()], ["SORT", key(), *sort(), "STORE", choice(["l", "c"])], ["SORT_RO", key(), *sort()],
        ["SORT", choice(["l", "z"]), "BY", "nosort", *choice([[], ["DESC"], ["LIMIT", "0", "2"]])],
        ["RPUSH", "l", item(), item()], ["SADD", "s", item()], ["ZADD", "z", "3", "1", "2", "2", "1", "3"],
        ["LRANGE", "l", "0", "-1"], ["DEL", key()], ["SET", f"w_{choice('123')}", item()],
        ["HSET", f"h_{choice('123')}", "f", item()],
        ["LCS", key(), key(), *choice([[], ["LEN"], ["IDX"], ["IDX", "WITHMATCHLEN", "MINMATCHLEN", "2"]])],
        ["SET", key(), text()], ["MULTI"], ["EXEC"], ["EXEC"],
        ["FUNCTION", "LOAD", choice(LIBRARIES)], ["FUNCTION", "LOAD", "REPLACE", choice(LIBRARIES)],
        ["FUNCTION", "DELETE", choice(["one", "two", "none"])], ["FUNCTION", "FLUSH"],
        ["FUNCTION", "LIST", "LIBRARYNAME", choice(["one", "two"])], ["FUNCTION", "STATS"],
        [choice(["FCALL", "FCALL_RO"]), choice(["f", "add", "get", "none"]), "1", key(), choice(["1", "x"])],
        ["FCALL", "add", "1", "count", "2"], ["FCALL", "f", "0"], ["FCALL", "f", "3"],
    ]


def fields(choice) -> list:
    """One random command of each kind on hashes whose fields expire. Redis has them since 7.4."""
    key, field = (lambda: choice(["h:1", "h:1", "h:1", "h:2"])), (lambda: choice(["a", "b", "c", "d"]))
    names = lambda: choice([["1", field()], ["2", field(), field()], ["1", field()], ["3", field(), field()],
                            ["0", field()], ["x", field()]])
    pairs = lambda: choice([["1", field(), choice(VALUES)], ["2", field(), "7", field(), "8"], ["2", field(), "7"]])
    seconds = lambda: choice(["100", "100000", "100", "0", "-5", "x", "99999999999999999"])
    when = lambda: choice([[], [], [], ["NX"], ["XX"], ["GT"], ["LT"], ["NX", "XX"], ["nope"]])
    ttl = lambda: choice([[], ["EX", seconds()], ["PX", "5000000"], ["EXAT", "4000000000"], ["PXAT", "5"],
                          ["EX", "5", "PX", "5"], ["EX"]])
    times = lambda: choice(["HTTL", "HPTTL", "HEXPIRETIME", "HPEXPIRETIME"])
    return [
        ["HSET", key(), field(), choice(VALUES)], ["HSET", key(), field(), "1", field(), "2", field(), "3"],
        ["HDEL", key(), field()], ["HGETALL", key()], ["HLEN", key()], ["HMGET", key(), field(), field()],
        ["HSETNX", key(), field(), "5"], ["HEXISTS", key(), field()], ["EXISTS", key()], ["TYPE", key()],
        ["HINCRBY", key(), field(), "3"], ["HINCRBYFLOAT", key(), field(), "0.5"],
        # Larder checks all arguments before it looks at the key.
        ["SET", "s", "text"], ["HTTL", "s", "FIELDS", "1", "a"], ["HGETEX", "s", "FIELDS", "1", "a"],
        ["HEXPIRE", "s", "100", "FIELDS", "1", "a"], ["HGETDEL", "s", "FIELDS", "1", "a"],
        ["HEXPIRE", key(), seconds(), *when(), "FIELDS", *names()],
        ["HEXPIRE", key(), choice(TIMES) // 1000, *when(), "FIELDS", *names()],
        ["HPEXPIRE", key(), choice(TIMES), *when(), "FIELDS", *names()],
        ["HEXPIREAT", key(), choice(["4000000000", "5", "0"]), *when(), "FIELDS", "1", field()],
        ["HPEXPIREAT", key(), choice(["4000000000000", "5", "x"]), *when(), "FIELDS", "2", field(), field()],
        [times(), key(), "FIELDS", *names()], [times(), "h:1", "FIELDS", "4", "a", "b", "c", "d"],
        [times(), "h:1", "nope", "1", "a"], ["HPERSIST", key(), "FIELDS", *names()],
        ["HGETEX", key(), *ttl(), "FIELDS", *names()], ["HGETEX", key(), "PERSIST", "FIELDS", *names()],
        ["HSETEX", key(), *choice([[], ["FNX"], ["FXX"], ["FNX", "FXX"]]), *ttl(), "FIELDS", *pairs()],
        ["HSETEX", key(), "KEEPTTL", "FIELDS", *pairs()], ["HGETDEL", key(), "FIELDS", *names()],
        ["HEXPIRE", "h:1", "100"], ["COPY", "h:1", "h:2", "REPLACE"], ["RENAME", "h:2", "h:1"], ["DEL", "s"],
        ["MULTI"], ["EXEC"], ["EXEC"], ["EVAL", "return redis.call('HTTL', KEYS[1], 'FIELDS', 1, 'a')", "1", key()],
        ["EVAL", "return redis.call('HEXPIRE', KEYS[1], 100, 'FIELDS', 1, 'b')", "1", key()],
    ]


# These reply in any order.
UNORDERED = {"SMEMBERS", "SINTER", "SUNION", "SDIFF", "SPOP", "SRANDMEMBER", "SSCAN", "KEYS", "SCAN", "FUNCTION"}


# Redis keeps the fields of large hashes in no order, and others by the time when they expire.
HASH_READS = {"HGETALL", "HKEYS", "HSCAN", "HRANDFIELD"}


def is_unordered_hash(command: list) -> bool:
    return command[0] in HASH_READS and not {"large", "h:1", "h:2"}.isdisjoint(command)


def is_unordered(command: list) -> bool:
    return command[0] in UNORDERED or is_unordered_hash(command)


def commands(choice) -> list:
    """One random command of each kind."""
    key, value, seconds = (lambda: choice(KEYS)), (lambda: choice(VALUES)), (lambda: choice(SECONDS))
    field = lambda: choice(FIELDS)
    number = lambda: choice(["1", "-3", "5", "0", "-1", "100", "9223372036854775807", "x"])
    options = lambda: choice([
        [], ["NX"], ["XX"], ["GET"], ["NX", "GET"], ["xx", "get"], ["KEEPTTL"], ["EX", seconds()],
        ["PX", "100000"], ["EXAT", "4000000000"], ["NX", "XX"], ["EX"], ["KEEPTTL", "EX", "5"],
        ["NOPE"], ["GET", "EX", "100"],
    ])
    when = lambda: choice([[], [], ["NX"], ["XX"], ["GT"], ["LT"], ["NX", "XX"], ["GT", "LT"],
                           ["XX", "LT"], ["nope"]])
    width = lambda: choice(["u1", "i1", "u8", "i8", "u16", "i5", "u63", "i64", "u64", "i0", "x", ""])
    place = lambda: choice(["0", "1", "7", "100", "#0", "#1", "#3", "-1", "#-1", "x"])
    bits = lambda: choice([
        ["GET", width(), place()], ["SET", width(), place(), number()],
        ["INCRBY", width(), place(), number()], ["INCRBY", "u8", "#1", "100"],
        ["INCRBY", "i8", "#2", choice(["100", "-100"])], ["SET", "i64", "3", "-9223372036854775808"],
        ["OVERFLOW", choice(["WRAP", "sat", "FAIL", "x"])], ["GET", width()], ["nope"],
    ])
    return [
        ["GET", key()], ["get", key()], ["GET"], ["MGET", key(), key(), key()],
        ["SET", key(), value(), *options()], ["SET", key(), value()], ["SETNX", key(), value()],
        ["SETEX", key(), seconds(), value()], ["PSETEX", key(), "100000", value()],
        ["GETSET", key(), value()], ["GETDEL", key()],
        ["GETEX", key(), *choice([[], ["PERSIST"], ["EX", "100"], ["NOPE"]])],
        ["MSET", key(), value(), key(), value()], ["MSET", key(), value(), key()],
        ["MSETNX", key(), value(), key(), value()],
        ["HSET", key(), field(), value()], ["HSET", key(), field(), value(), field(), number()],
        ["HMSET", key(), field(), value()], ["HSETNX", key(), field(), value()],
        ["HGET", key(), field()], ["HMGET", key(), field(), field()], ["HGETALL", key()],
        ["HKEYS", key()], ["HVALS", key()], ["HLEN", key()], ["HEXISTS", key(), field()],
        ["HSTRLEN", key(), field()], ["HRANDFIELD", "none"], ["HRANDFIELD", "none", choice(["1", "-3", "0", "x"])],
        ["HRANDFIELD", key(), choice(["100", "0", "x"]), *choice([[], ["WITHVALUES"], ["nope"]])],
        ["HDEL", key(), field()], ["HDEL", key(), *FIELDS],
        ["HINCRBY", key(), field(), number()],
        ["HSCAN", key(), choice(["0", "x"]), *choice([[], ["MATCH", "[fg]"], ["COUNT", "5"]])],
        ["HSET", "large", field(), choice(LARGE), field(), choice(LARGE)],
        ["HSETNX", "large", field(), choice(LARGE)], ["HDEL", "large", field()],
        ["HGET", "large", field()], ["HMGET", "large", field(), field()], ["HGETALL", "large"],
        ["HKEYS", "large"], ["HLEN", "large"], ["HSTRLEN", "large", field()],
        ["HEXISTS", "large", field()], ["HINCRBY", "large", field(), number()],
        ["HSCAN", "large", "0", "COUNT", "100"], ["HRANDFIELD", "large", "100"],
        ["COPY", "large", "copy", "REPLACE"], ["RENAME", key(), "large"], ["TYPE", "large"],
        # Both add these exactly.
        ["HSET", "h", "f", choice(["10.5", "3", "-0.25", "x"])],
        ["HINCRBYFLOAT", "h", "f", choice(["0.25", "-1.5", "3", "x", "1e2"])],
        ["INCR", key()], ["DECR", key()], ["INCRBY", key(), number()], ["DECRBY", key(), number()],
        # Both add these exactly.
        ["SET", "f", choice(["10.5", "3", "-0.25", "x"])],
        ["INCRBYFLOAT", "f", choice(["0.25", "-1.5", "3", "x", "1e2"])],
        ["APPEND", key(), value()], ["STRLEN", key()],
        ["SETRANGE", key(), choice(["0", "3", "60", "-1", "x"]), value()],
        ["GETRANGE", key(), number(), number()], ["SUBSTR", key(), number(), number()],
        ["BITFIELD", key(), *bits(), *bits(), *bits()], ["BITFIELD", key()],
        ["BITFIELD", "bits", *bits(), *bits(), *bits(), *bits()],
        ["BITFIELD_RO", choice(["bits", key()]), *bits()],
        ["DEL", key()], ["DEL", key(), key()], ["UNLINK", key()], ["EXISTS", key(), key()],
        ["TOUCH", key(), key()], ["TYPE", key()],
        ["EXPIRE", key(), seconds()], ["EXPIRE", key(), choice(["x", "0", "", "-5"]), *when()],
        ["EXPIRE", key(), choice(TIMES) // 1000, *when()],
        ["PEXPIRE", key(), choice(TIMES), *when()],
        ["EXPIREAT", key(), choice(["4000000000", "5", "-1"]), *when()],
        ["PEXPIREAT", key(), "4000000000000", *when()], ["PERSIST", key()],
        ["TTL", key()], ["PTTL", key()], ["EXPIRETIME", key()], ["PEXPIRETIME", key()],
        ["RENAME", key(), key()], ["RENAMENX", key(), key()],
        ["COPY", key(), key(), *choice([[], ["REPLACE"], ["NOPE"]])],
        ["KEYS", choice(["*", "e:*", "[ab]", "?", "e:[^1]"])], ["DBSIZE"], ["ECHO", value()],
        ["PING"], ["PING", value()], ["PING", "a", "b"], ["SELECT", choice(["0", "99", "-1", "x"])],
        ["OBJECT", "ENCODING", "no such key"], ["SCAN", choice(["0", "x"]), "COUNT", "1000"],
        ["MULTI"], ["MULTI"], ["EXEC"], ["EXEC"], ["EXEC"], ["EXEC", "bad"], ["DISCARD"], ["UNWATCH"],
        ["WATCH", choice(["f", "v"])],
        # Numbers in Lua are exact up to 2^53 only.
        ["EVAL", choice(SCRIPTS), "1", choice(["s", "t"]), choice(["0", "7", "x", "", "10.5"])],
        ["EVAL", choice(SCRIPTS), "0"],
        ["nothing", "a", "b"], ["CLIENT", "nope"], ["CONFIG", "GET"], ["AUTH", "x"],
    ]


NOT_IN_TRANSACTIONS = {
    "AUTH", "CLIENT", "CONFIG", "DBSIZE", "FUNCTION", "HELLO", "KEYS", "READONLY", "READWRITE", "SCAN", "SELECT",
}


FAMILIES = [commands, elements, lambda choice: groups(choice, lambda: choice(["x", "x", "y"])), others]


def sequence(seed: int, families: list) -> list:
    """Random commands of one family."""
    choose = random.Random(seed).choice
    found, is_open = [["FLUSHDB"]], False
    while len(found) < LENGTH:
        command = choose(families[seed % len(families)](choose))
        if is_open and (command[0] in NOT_IN_TRANSACTIONS or is_unordered_hash(command)):
            continue
        is_open = {"MULTI": True, "EXEC": False, "DISCARD": False}.get(command[0], is_open)
        found.append(command)
    return found


HAS_TIMES = {
    "EXEC", "EVAL", "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "HTTL", "HPTTL", "HEXPIRETIME", "HPEXPIRETIME",
}


def same(command: list, ours: bytes, theirs: bytes, begun: float) -> bool:
    """Whether two replies are the same, but for the order of keys and the time that passes.

    The pipeline was sent at `begun`. Since then, one server may have fallen behind the other.
    """
    # Redis adds the place in the script to an error.
    theirs = re.sub(rb" script: \w+, on @user_(script|function):\d+\.", b"", theirs)
    # Larder adds the range.
    ours = re.sub(rb"(?<=DB index is out of range):[^\r]*", b"", ours)
    if command[:2] == ["FUNCTION", "LOAD"] and theirs[:1] == b"-":
        return ours[:1] == b"-"
    # Larder checks the arguments before it looks at the keys.
    if command[0] in ("ZUNION", "ZINTER", "ZUNIONSTORE", "ZINTERSTORE") and theirs[:10] == b"-WRONGTYPE":
        return ours[:1] == b"-"
    if command[0] in ("XCLAIM", "XAUTOCLAIM", "XGROUP") and theirs[:1] == b"-":
        return ours[:1] == b"-"
    if command[:2] == ["XGROUP", "CREATECONSUMER"]:
        return ours[:1] == theirs[:1]
    if is_unordered(command):
        return sorted(ours.split(b"\r\n")) == sorted(theirs.split(b"\r\n"))
    if ours == theirs or command[0] not in HAS_TIMES:
        return ours == theirs
    # Times are seconds or milliseconds, and the machine may be busy.
    times = re.compile(rb"(?<=:)\d{2,}(?=\r)")
    pairs = zip(map(int, times.findall(ours)), map(int, times.findall(theirs)))
    slack = max(5, time.monotonic() - begun + 1)
    close = all(abs(a - b) <= (slack if a < 10_000 else 1000 * slack) for a, b in pairs)
    return close and times.sub(b"", ours) == times.sub(b"", theirs)


def abridged(text: str) -> str:
    """Large values would hide the difference in a log."""
    return re.sub(r"(.)\1{99,}", lambda run: f"{run[1]}*{len(run[0])}", text)


def run(larder: tuple, redis: tuple, sequences: int, first_seed: int = 0, families: list = FAMILIES) -> None:
    by_seed = {seed: sequence(seed, families) for seed in range(first_seed, first_seed + sequences)}
    for version in (2, 3):
        both = [Connection(*address, version=version) for address in (larder, redis)]
        for seed, sent in by_seed.items():
            begun = time.monotonic()
            for connection in both:
                connection.send(*sent, ["DISCARD"], ["UNWATCH"])
            for at, command in enumerate([*sent, ["DISCARD"], ["UNWATCH"]]):
                ours, theirs = (connection.reply() for connection in both)
                assert same(command, ours, theirs, begun), abridged(
                    f"version {version}, seed {seed}, command {at}: {command}\n"
                    f"Larder: {ours!r}\nRedis:  {theirs!r}\n"
                    f"before: {sent[max(0, at - 12):at]}"
                )
        for connection in both:
            connection.close()
    print(f"{2 * sequences * LENGTH} random commands: the same replies as Redis")
