"""``raftkit call`` uses ``Topics``, and the permanent keys and pages of an ``ExpiringDict``."""

import json

import pytest

from raftkit_core import Replicated
from raftkit_core.recipes import ExpiringDict, Topics


class Site(Replicated, name="site/1"):
    events: Topics[str]
    cache: ExpiringDict[str, str]


@pytest.mark.slow
def test_a_shell_publishes_and_pages(raftkit, serving) -> None:
    with serving(Site) as url:

        def call(*words):
            return json.loads(raftkit("--timeout", "30s", "call", *words, endpoint=url).stdout)

        start = call("events.cursor", "topic=news")
        cursors = [call("events.publish", "topic=news", f"item={item}") for item in "ab"]
        assert call("events.since", "topic=news", f"cursor={start}") == [
            {"cursor": cursor, "item": item} for cursor, item in zip(cursors, "ab", strict=True)
        ]
        for key in "b/2", "a/1", "b/1":
            raftkit("--timeout", "30s", "call", "cache.set", f"key={key}", "value=v", "ttl=1e308", endpoint=url)
        assert call("cache.items", "limit=1", "prefix=b/") == [["b/1", "v"]]
        assert call("cache.items", "prefix=b/", "after=b/1") == [["b/2", "v"]]
        assert call("cache.clear", "prefix=b/") == 2
        assert call("cache.items") == [["a/1", "v"]]
