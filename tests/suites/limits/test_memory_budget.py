"""Responses and events wait for memory, and small ones never wait for large ones."""

import asyncio

import msgspec
import pytest

from raftkit_core.types.kv import Put
from raftkit_http.api.deferred import ENCODE_PIECE_BYTES, Encoding, deferred, deferred_list
from suites.limits.rows import etcd_prefix
from suites.limits.sending import begin, post, session
from suites.limits.served_node import served

pytestmark = pytest.mark.slow

EVERYTHING = 2**40


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack])
@pytest.mark.parametrize("count", [0, 1, 3000])
async def test_deferred_parts_are_encoded_like_plain_ones(codec, count):
    keys = [f"\x01{number}" * 20 for number in range(count)]
    document = [deferred_list(keys, str.upper), {"a": deferred("b", str.upper)}, deferred(None, str)]
    encoding = Encoding(document, as_msgpack=codec is msgspec.msgpack)
    pieces = [piece async for piece in encoding.pieces()]
    assert b"".join(pieces) == encoding.at_once() == await encoding.in_steps()
    assert codec.decode(encoding.at_once()) == [keys, {"a": "B"}, None]
    assert max(map(len, pieces)) < ENCODE_PIECE_BYTES


async def pass_time(url):
    """Whatever the node could send before, it has sent after these round trips."""
    for _ in range(5):
        await post(url, "/v1/range", {"key": "a"})


@pytest.mark.parametrize(
    ("budget", "path", "body"),
    [
        ("reading", "/v1/range", {"prefix": ""}),
        ("returning", "/v1/if", {"then": [{"range": {"key": "a"}}]}),
    ],
)
async def test_a_result_waits_for_memory_while_one_key_is_read_and_written(budget, path, body):
    async with served() as (_, url, api):
        getattr(api, budget).occupy("another", EVERYTHING)
        waiting = asyncio.create_task(post(url, path, body))
        await post(url, "/v1/if", {"then": [{"put": {"key": "a", "value": "1"}}]})
        await pass_time(url)
        assert not waiting.done()
        getattr(api, budget).release("another", EVERYTHING)
        assert "'value': '1'" in str(await waiting)


@pytest.mark.parametrize(
    "request_", [("GET", "/v1/watch"), ("POST", "/v3/watch", {"create_request": etcd_prefix("w")})]
)
async def test_only_a_large_event_waits_for_memory(request_):
    async def read_event(size):
        while size > 0:
            size -= len(await watch.content.readany())

    async with served() as (raft, url, api), session() as http, await begin(http, url, *request_) as watch:
        api.watching.occupy("another", EVERYTHING)
        await raft.write(Put("w/small", b"v" * 5000))
        await read_event(5000)
        await raft.write(Put("w/large", b"v" * 100_000))
        waiting = asyncio.create_task(read_event(100_000))
        await pass_time(url)
        assert not waiting.done()
        api.watching.release("another", EVERYTHING)
        await waiting
