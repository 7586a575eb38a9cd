"""At most 3 requests for each user in a window of one minute."""

import larder

LIMIT, WINDOW = 3, 60


def allow(limits: larder.Client, user: str) -> bool:
    # The first request creates the key, and only a new key gets the TTL.
    return limits.increment(f"requests:{user}", ttl=WINDOW) <= LIMIT


with larder.connect(keyspace="limits") as limits:
    for user in "ann", "ann", "ann", "ann", "bob":
        print(user, "200 OK" if allow(limits, user) else "429 Too Many Requests")
