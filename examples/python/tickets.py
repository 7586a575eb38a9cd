"""Sells the tickets of a concert, also while nodes of the cluster fail."""

import sys
from concurrent.futures import ThreadPoolExecutor

import larder
from larder import Compare, Delete, Set

TICKETS = [b"concert/ticket/%04d" % number for number in range(5000)]
CLOSED = b"concert/closed"
BATCH = 500


def sold(changes: larder.Stream[larder.Change]) -> list[bytes]:
    """The tickets that are sold until the sale is closed."""
    tickets = []
    for change in changes:
        if change.key == CLOSED:
            break
        if change.key.startswith(b"concert/ticket/"):
            tickets.append(change.key)
    return tickets


def sell(cache: larder.Client) -> None:
    # A condition: only the first seller sets the price.
    cache.set("concert/price", "20", if_absent=True)

    # A time to live: the reservation ends after a minute, on all nodes at once.
    cache.set("concert/reserved", "ann", ttl=60)

    # A transaction: if Ann still has the reservation, both writes are applied, else none.
    reserved = Compare.value("concert/reserved", "==", "ann")
    cache.txn([reserved], then=[Delete("concert/reserved"), Set(TICKETS[0], "ann")])

    # A lock: one seller at a time. The client renews its lease.
    with cache.lock("concert/seller") as lock:
        # Each write is applied exactly once, so no condition fails because of a retry.
        for first in range(1, len(TICKETS), BATCH):
            tickets = TICKETS[first : first + BATCH]
            cache.batch(Set(ticket, "bob@example.org", if_absent=True) for ticket in tickets)

        # The fencing token: a seller that has lost the lock without noticing can no longer write.
        if not cache.txn([lock.is_mine()], then=[Set(CLOSED, "")]):
            sys.exit("the lock was lost")


with larder.connect() as cache, ThreadPoolExecutor() as background:
    # Opens the sale, and deletes the keys of an earlier one.
    cache.delete(CLOSED)
    if earlier := [Delete(entry.key) for entry in cache.scan("concert/", keys_only=True)]:
        cache.txn(then=earlier)

    # The watch continues at another node, so each change arrives once and in order.
    with cache.watch(prefix="concert/") as changes:
        watching = background.submit(sold, changes)
        sell(cache)
        seen = watching.result()

if seen != TICKETS:
    sys.exit(f"the watch saw {len(seen)} sales of {len(TICKETS)} tickets")
print(f"sold {len(TICKETS)} tickets; the watch saw each of them once")
