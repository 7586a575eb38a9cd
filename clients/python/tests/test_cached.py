"""The decorator `cached`: its keys, and entries that it cannot use."""

import asyncio
import dataclasses
import datetime
import decimal
import enum
import inspect
import uuid
import warnings

from support import raises

import larder


@dataclasses.dataclass
class Box:
    content: object


class Tenant:
    def __init__(self, id):
        self.id = id


class Described(Tenant):
    def __repr__(self):
        return f"Tenant({id(self):#x})"


def test_an_argument_whose_text_is_its_address_is_refused(nodes, cache):
    tenant = Tenant(7)
    for field in "{value}", "{value!r}", "{value!s:>80}":
        function = cache.cached(f"address:{field}")(lambda value: 1)
        for value in tenant, Described(7), [tenant], {"a": tenant}, Box(tenant), lambda: 1:
            with raises(TypeError, "value.id"):
                function(value)


def test_an_argument_with_a_set_has_one_key(nodes, cache):
    tags, text = frozenset("abcdefgh"), "{'a', 'b', 'c', 'd', 'e', 'f', 'g', 'h'}"
    frozen, loop = f"frozenset({text})", [tags]
    loop.append(loop)
    for field in "{value}", "{value!r}", "{value!s:1}":
        function = cache.cached(f"set:{field}")(lambda value: 1)
        for value, expected in [
            (set(tags), text),
            ({16, 8, 0}, "{0, 8, 16}"),
            ({(tags,)}, f"{{({frozen},)}}"),
            ({tags: [Box(tags)]}, f"{{{frozen}: [Box(content={frozen})]}}"),
            (loop, f"[{frozen}, [...]]"),
            ({"b": "{2, 1}", "a": set()}, "{'b': '{2, 1}', 'a': set()}"),
        ]:
            assert function.key(value) == f"set:{expected}", function.key(value)


def test_all_other_arguments_keep_their_keys(nodes, cache):
    function = cache.cached("kept:{value}")(lambda value: 1)
    color = enum.Enum("Color", "RED").RED
    numbers = 7, 1.5, None, True, decimal.Decimal("1.10"), uuid.uuid4(), datetime.date.today()
    for value in *numbers, "<a at 0x12345678>", b"b", (1, "a"), Box(1), color, [color], int:
        assert function(value) == 1 and cache.get(f"kept:{value}") == b"1", value


def test_a_cached_function_has_its_key_and_can_be_invalidated(nodes, cache):
    class Shop(Tenant):
        @cache.cached("shop:{self.id}:{page}", ignore=["trace"])
        def offers(self, trace, page=1):
            loads.append(self.id)
            return len(loads)

    loads, shop = [], Shop(7)
    assert Shop.offers.key(shop) == Shop.offers.key(self=shop, page=1) == "shop:7:1"
    assert (shop.offers("a"), shop.offers("b"), Shop(8).offers("c")) == (1, 1, 2)
    assert Shop.offers.invalidate(shop) and not Shop.offers.invalidate(shop)
    assert shop.offers("d") == 3
    assert cache.stats() == larder.LoadStats(hits=1, misses=3, loads=3, load_errors=0)
    with raises(TypeError, "pass the object first"):
        shop.offers.invalidate(page=1)


def test_a_method_does_not_take_an_argument_for_its_object(nodes, cache):
    class Shop:
        @cache.cached("paged:{page}", ignore=["self"])
        def offers(self, page=1):
            return page

        @classmethod
        @cache.cached("classy:{page}", ignore=["cls"])
        def all(cls, page=1):
            return page

    class Branch(Shop):
        pass

    for function in Shop().offers.key, Shop().offers.invalidate, Shop.all.key:
        with raises(TypeError, "pass the object first"):
            function(2)
    assert Shop.offers.key(Branch(), 2) == Shop().offers.key(page=2) == "paged:2"
    assert Shop.all.key(Branch, 2) == "classy:2"


async def test_a_cached_coroutine_can_be_invalidated(nodes, cache):
    @cache.cached("counted:{id}")
    async def counted(id):
        return await cache.increment("counted")

    assert inspect.iscoroutinefunction(counted) and counted.key(7) == "counted:7"
    assert [await counted(7), await counted(7), await counted.invalidate(7)] == [1, 1, True]
    assert await counted(7) == 2


def test_an_ambiguous_key_causes_a_warning(nodes, cache):
    for template, arguments, is_ambiguous in [
        ("{a}:{b}", ("x:y", "z"), True),
        ("{a}{b}", ("x", "y"), True),
        ("{a}{b}", (1, 23), True),
        ("{a:08}{b}", (1, 23), False),
        ("{a}:{b}", (7, "http://a"), False),
        ("{a!r}:{b}", ("x:y", "z"), False),
    ]:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            cache.cached(template)(lambda a, b: 1)(*arguments)
        assert bool(caught) == is_ambiguous, (template, arguments, caught)


def test_an_entry_that_does_not_parse_is_loaded_again(nodes, cache):
    cache.set("garbled", "{")
    assert cache.cached("garbled")(lambda: [1])() == [1] and cache.get("garbled") == b"[1]"
    with raises(ValueError):
        cache.cached("unreadable", dumps=lambda _: "{")(lambda: 1)()
    assert cache.stats().loads == 2


def test_the_blocking_client_refuses_an_async_def(nodes, cache):
    async def load():
        await asyncio.sleep(0)

    with raises(TypeError, "larder.aio"):
        cache.cached("coroutine")(load)
    with raises(TypeError, "larder.aio"):
        cache.get_or_load("coroutine", load)
