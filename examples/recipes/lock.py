"""One process at a time writes the report."""

import larder

with larder.connect(keyspace="locks") as cache:
    with cache.lock("report", ttl=10) as first:
        try:
            cache.lock("report", wait=0).acquire()
        except larder.LockHeld:
            print("a second writer is refused")
        written = cache.txn([first.is_mine()], then=[larder.Set("report", "first")])
        print("the holder writes:", written.succeeded)

    with cache.lock("report") as second:
        print("the next fencing token is higher:", second.token > first.token)
        written = cache.txn([first.is_mine()], then=[larder.Set("report", "stale")])
        print("the former holder writes:", written.succeeded)
