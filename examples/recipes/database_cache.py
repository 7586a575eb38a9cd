"""A cache before a database: concurrent misses cause one query."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor

import larder

database = sqlite3.connect(":memory:", check_same_thread=False)
database.executescript("CREATE TABLE users (id, name); INSERT INTO users VALUES (7, 'Ann')")
cache = larder.connect(keyspace="cache")


@cache.cached("user:{id}", ttl=300)
def name_of(id: int) -> str:
    print("query for user", id)
    return str(database.execute("SELECT name FROM users WHERE id = ?", [id]).fetchone()[0])


def rename(id: int, name: str) -> None:
    with database:
        database.execute("UPDATE users SET name = ? WHERE id = ?", [name, id])
    # After the commit. A load that has read the old row can then no longer store it.
    name_of.invalidate(id)


with cache, ThreadPoolExecutor(8) as threads:
    print(*threads.map(name_of, [7] * 8))
    rename(7, "Anna")
    print(name_of(7))
