"""The frames of watches, written by hand as ``raftkit_http.api.channels`` describes them."""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random

import msgspec
import pytest
from seeding import seeds
from waiting import eventually
from yarl import URL

from raftkit_core.types.kv import Put
from raftkit_http.api.channels import OPENING_BYTES
from raftkit_http.client.watch import SseDecoder, read_event
from suites.fuzz.mutate import made_by, packed
from suites.limits.sending import FRAMINGS, pack, session
from suites.limits.served_node import served

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("framing", FRAMINGS)]


def opening(number, query="prefix=key"):
    return pack([number, "watch", [query, ""]])


async def items_until(connection, is_last):
    """The items up to the one that ``is_last``, or else up to the end of the connection."""
    items = []
    while not any(map(is_last, items)) and (frame := await connection.receive()):
        items += map(tuple, msgspec.msgpack.decode(frame))
    return items


def events_of(items, number):
    data = b"".join(item for each, item in items if each == number and isinstance(item, bytes))
    return [read_event(*event) for event in SseDecoder().feed(data)]


def is_change(item):
    return isinstance(item[1], bytes) and b"event: put" in item[1]


@asynccontextmanager
async def beside_a_bystander(framing):
    """Another connection has a channel, which must still get a change after the block."""
    async with served() as (raft, url, api), framing(url, version=3) as bystander:
        await bystander.send(opening(1, "prefix=key&from_revision=1"))
        yield url, api
        await raft.write(Put("key", b""))
        assert events_of(await items_until(bystander, is_change), 1)[-1].key == "key"


MALFORMED = {
    "no MessagePack": (b"\xc1", '[id, "watch", body]'),
    "a request": (pack([2, "read", None]), '[id, "watch", body]'),
    "the id 0": (opening(0), "an id above 0"),
    "an id twice": (opening(1), "is open already"),
    "too few fields": (pack([2, "watch", ["prefix=a"]]), '[id, "watch", body]'),
    "a negative window": (pack([1, "watch", -1]), "cannot shrink"),
    "a line break": (opening(2, "prefix=a\r\nHost: b"), "percent-encoded"),
    "a long query": (opening(2, "a" * 8001), "at most 8000"),
    "a cluster id": (pack([2, "watch", ["", "a b"]]), "letters and digits"),
}


@pytest.mark.parametrize(("frame", "told"), MALFORMED.values(), ids=MALFORMED)
async def test_a_malformed_frame_ends_only_its_own_connection(framing, frame, told):
    async with beside_a_bystander(framing) as (url, _), framing(url, version=3) as connection:
        await connection.send(opening(1))
        await connection.send(frame)
        (error,) = events_of(await items_until(connection, lambda _: False), 0)
        assert error.code == "BAD_REQUEST"
        assert told in error.message


@pytest.mark.parametrize("query", ["other=1", "prefix=%ff", "prefix=a&prefix=b", "query=%7B", "prefix=a&query=1"])
async def test_a_channel_is_refused_as_the_same_request_is(framing, query):
    async with served() as (_, url, _), framing(url, version=3) as connection, session() as http:
        await connection.send(opening(1, query))
        (error,) = events_of(await items_until(connection, (1, None).__eq__), 1)
        async with http.get(URL(f"{url}/v1/watch?{query}", encoded=True)) as response:
            refusal = (await response.json())["error"]
        assert (error.code, error.message) == (refusal["code"], refusal["message"])


async def test_opens_that_wait_are_bounded_for_the_whole_node(framing):
    async with beside_a_bystander(framing) as (url, api), framing(url, version=3) as connection:
        await asyncio.sleep(1)
        api.received.occupy("another", taken := api.limits.max_received_bytes - OPENING_BYTES)
        await connection.send(opening(1))
        assert events_of(await items_until(connection, (1, None).__eq__), 1)[0].code == "OVERLOADED"
        api.received.release("another", taken)
        await connection.send(opening(2))
        assert isinstance((await items_until(connection, lambda item: item[0] == 2))[0][1], dict)
        assert api.received.used_bytes == 0, "a channel that is served does not count"


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.thorough
async def test_fuzzed_frames_harm_no_other_connection(framing, seed, caplog):
    random = Random(seed)
    queries = ["prefix=key&from_revision=1", "query=%7B%22get%22%3A%7B%22key%22%3A%22a%22%7D%7D&consistency=stale"]

    def frame():
        number = random.randint(1, 40)
        query = made_by(random, None, random.choice(queries).encode()).decode("latin-1")
        body = random.choice([[random.choice(queries), random.choice(["", "a"])], [query, ""], None, 2**40, 0])
        valid = pack([number, "watch", body])
        return made_by(random, packed, valid) if random.random() < 0.1 else valid

    async with beside_a_bystander(framing) as (url, api):
        for _ in range(60):
            async with framing(url, version=3) as connection:
                with suppress(ConnectionError):
                    for _ in range(10):
                        await connection.send(frame())
                        await asyncio.sleep(random.choice([0, 0.01]))
        await eventually(lambda: len(api.watches) == len(api._watch_sockets) == 1)
    assert not [each for each in caplog.records if each.levelname == "ERROR"]
