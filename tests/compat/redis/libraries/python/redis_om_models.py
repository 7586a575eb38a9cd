"""redis-om: objects whose fields expire, while a leader dies to which no client is connected."""

import os
import time

from redis import RedisError
from redis_om import Field, HashModel, get_redis_connection

from leader import was_killed

HOUR = 3600


class Visitor(HashModel, index=True):
    name: str
    visits: int
    code: str | None = Field(default=None, expire=HOUR)

    class Meta:
        database = get_redis_connection(url=os.environ["REDIS_URL"])
        global_key_prefix = "shop"


def again(action, *arguments, **named):
    """A command may fail only if its own node restarts."""
    while True:
        try:
            return action(*arguments, **named)
        except RedisError:
            if "REDIS_RESTARTS" not in os.environ:
                raise


def main() -> None:
    saved: list[Visitor] = []
    while not was_killed():
        number = len(saved)
        visitor = Visitor(name=f"visitor {number}", visits=number, code=str(number))
        saved.append(again(visitor.save))
        # The other fields change, and the code keeps its time to live.
        again(visitor.expire_field, "code", HOUR // 2)
        again(visitor.update, visits=number + 1)
        if len(saved) == 50:
            print("ready", flush=True)
    for visitor in saved:
        assert Visitor.get(visitor.pk) == visitor, visitor
        assert 0 < visitor.field_ttl("code") <= HOUR // 2, visitor.field_ttl("code")
        assert visitor.field_ttl("name") == -1

    first, second, third = saved[:3]
    assert set(Visitor.all_pks()) == {visitor.pk for visitor in saved}
    assert first.save(nx=True) is None and first.save(xx=True) == first
    assert first.persist_field("code") == 1 and first.field_ttl("code") == -1
    second.db().hpexpire(second.key(), 1, "code")
    while second.field_ttl("code") != -2:
        time.sleep(0.01)
    assert Visitor.get(second.pk).code is None and Visitor.get(second.pk).visits == second.visits
    Visitor.delete(third.pk)
    assert third.pk not in Visitor.all_pks()
    print(f"{len(saved)} objects are there with the times of their fields")


main()
