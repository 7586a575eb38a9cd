"""A payment that a customer sends twice is charged once."""

import larder

DAY = 24 * 60 * 60


def charge(payments: larder.Client, account: str, request_id: str, cents: int) -> str:
    # The hash tag {account} keeps both keys in one hash slot of a spread keyspace.
    request, balance = f"{{{account}}}:request:{request_id}", f"{{{account}}}:balance"
    receipt = f"charged {cents} cents"
    done = payments.txn(
        [larder.Compare.absent(request)],
        then=[larder.Increment(balance, -cents), larder.Set(request, receipt, ttl=DAY)],
        otherwise=[larder.Get(request)],
    )
    return receipt if done.succeeded else f"a repeat of {done.results[0]!r}"


with larder.connect(keyspace="payments") as payments:
    payments.set("{ann}:balance", "1000")
    print(charge(payments, "ann", "order-17", 250))
    print(charge(payments, "ann", "order-17", 250))
    print("balance:", payments.get("{ann}:balance"))
