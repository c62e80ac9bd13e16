"""Pages skip no key, subscriptions repeat no message, and neither changes what a user's class may declare."""

from math import nan
from types import SimpleNamespace

import pytest
from msgspec import UNSET

from raftkit_core import Replicated, command
from raftkit_core.errors import ConfigError
from raftkit_core.recipes import ExpiringDict, Subscription, Topics
from raftkit_core.testing import rehearse


@pytest.mark.parametrize(
    ("kind", "keys"), [(frozenset[int], [frozenset({1}), frozenset({2})]), (float, [1.0, nan])], ids=["sets", "nan"]
)
def test_a_page_refuses_keys_that_are_neither_before_nor_after_it(kind, keys):
    class Held(Replicated):
        cache: ExpiringDict[kind, int]

    cache = rehearse(Held).cache
    cache.set(keys[0], 1, 60).result()
    assert cache.items(1, after=keys[0]).result() == []
    with pytest.raises(TypeError, match="pages need keys that can be sorted"):
        cache.items(1, after=keys[1]).result()


@pytest.mark.parametrize("run_on", ["leader", "all"])
def test_a_subclass_may_keep_sorted_keys_of_its_own(run_on):
    class Own(ExpiringDict[str, int], run_on=run_on):
        _sorted_keys: list[str]

    cache = rehearse(Own)
    cache.set("a", 1, 60).result()
    assert cache.items(prefix="a").result() == [("a", 1)]


def test_unset_is_no_default_of_what_is_stored():
    with pytest.raises(ConfigError, match="count cannot be UNSET"):

        class InState(Replicated):
            count: int = UNSET

    with pytest.raises(ConfigError, match="by cannot be UNSET"):

        class InCommand(Replicated):
            @command
            def add(self, by: int = UNSET) -> None: ...


async def test_a_late_cursor_of_the_empty_topic_repeats_no_message():
    class App(Replicated):
        events: Topics[str]

    events = rehearse(App).events
    empty = events.cursor("a").result()
    events.publish("a", "first").result()

    late = [empty, empty]  # as after a new mark, from a node that has yet to apply the message

    async def lagging_watch():
        while late:
            yield late.pop()
        yield events.publish("a", "second").result()

    async def since(*arguments):
        return events.since(*arguments).result()

    topics = SimpleNamespace(cursor=lambda _: SimpleNamespace(watch=lagging_watch), since=since)
    topics._raftkit = SimpleNamespace(is_blocking=False)
    subscription = Subscription(topics, "a", 0)
    assert [(await anext(subscription)).item for _ in range(2)] == ["first", "second"]
    await subscription.aclose()
