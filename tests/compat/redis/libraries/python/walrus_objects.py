"""walrus: lists in order, bits, counters, places and functions, although a node dies."""

import os

from redis import RedisError
from walrus import Database

from leader import was_killed

LIBRARY = """#!lua name=totals
redis.register_function('add', function(keys, args)
    return redis.call('INCRBY', keys[1], args[1])
end)"""


def main() -> None:
    database = Database.from_url(os.environ["REDIS_URL"])
    assert database.function_load(LIBRARY, replace=True) == b"totals"
    numbers, seen = database.List("numbers"), database.HyperLogLog("seen")
    added: list[int] = []
    failed = total = 0
    while not was_killed():
        number = len(added) + failed
        try:
            numbers.append(number)
            seen.add(str(number))
            database.setbit("bits", number, 1)
            database.geoadd("places", [number % 90, number % 60, f"place{number}"])
            total = database.fcall("add", 1, "total", 1)
            added.append(number)
        except RedisError:
            failed += 1
        if len(added) == 50:
            print("ready", flush=True)
    found = [int(number) for number in numbers.sort(alpha=False, ordering="DESC")]
    assert set(found) >= set(added) and found == sorted(found, reverse=True)
    assert all(database.getbit("bits", number) for number in added)
    assert database.bitcount("bits") <= len(added) + failed
    # A library may have sent a number twice. The count has an error of 1 %.
    different = len(set(found))
    assert abs(len(seen) - different) <= 2 + different // 30, (len(seen), different)
    near = database.geosearch("places", member=f"place{added[0]}", radius=1, unit="m")
    assert f"place{added[0]}".encode() in near
    assert database.fcall("add", 1, "total", 0) >= total >= len(added)
    print(f"{len(added)} numbers are in all objects, {failed} were not acknowledged", flush=True)


main()
