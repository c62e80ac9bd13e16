"""A command, a query and a result of an application's own state machine mean the same through every connection."""

import asyncio
import dataclasses
import decimal
import enum
import inspect
import multiprocessing.reduction
import uuid
from contextlib import AsyncExitStack
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Literal, NamedTuple, TypedDict

import aiohttp
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import BadCommand, BadRequest, RaftError
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.set_order import with_sorted_sets
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.session import SessionSerial
from raftkit_http import Client, SyncClient

pytestmark = pytest.mark.slow


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: int
    y: bytes


class Row(TypedDict):
    key: bytes


@dataclasses.dataclass
class Box:
    tags: set[str]


class Cell(msgspec.Struct, frozen=True, array_like=True):
    at: int


numbers = st.integers(-(2**63), 2**64 - 1)
texts = st.text(max_size=4)
blobs = st.binary(max_size=4)
untyped = st.recursive(
    st.none() | st.booleans() | numbers | st.floats(allow_nan=False) | texts | blobs,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(texts | numbers | blobs, inner, max_size=2),
    max_leaves=4,
)
IN_JSON_TOO = {
    "number": (int, numbers),
    "text": (str, texts),
    "blob": (bytes, blobs),
    "buffer": (bytearray, blobs.map(bytearray)),
    "by_number": (dict[int, bytes], st.dictionaries(numbers, blobs, max_size=3)),
    "names": (set[str], st.sets(texts, max_size=4)),
    "groups": (frozenset[tuple[int, str]], st.frozensets(st.tuples(numbers, texts), max_size=3)),
    "instant": (datetime, st.datetimes(timezones=st.none() | st.just(UTC))),
    "day": (date, st.dates()),
    "hour": (time, st.times()),
    "span": (timedelta, st.timedeltas()),
    "price": (decimal.Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    "id": (uuid.UUID, st.uuids()),
    "colour": (dict[Colour, Literal[1, "a"]], st.dictionaries(st.sampled_from(Colour), st.sampled_from([1, "a"]))),
    "point": (Point, st.builds(Point, numbers, blobs)),
    "row": (Row, st.fixed_dictionaries({"key": blobs})),
    "box": (Box, st.builds(Box, st.sets(texts, max_size=3))),
}
FIELDS = IN_JSON_TOO | {
    "ratio": (float, st.floats()),
    "by_pair": (dict[tuple[int, bytes], str], st.dictionaries(st.tuples(numbers, blobs), texts, max_size=2)),
    "by_blob": (dict[bytes, int], st.dictionaries(blobs, numbers, max_size=2)),
    "by_cell": (dict[Cell, int], st.dictionaries(st.builds(Cell, numbers), numbers, max_size=2)),
    "anything": (Any, untyped),
}
Everything = msgspec.defstruct("Everything", [(name, kind | None, None) for name, (kind, _) in FIELDS.items()])


def values_of(fields):
    return st.builds(Everything, **{name: values for name, (_, values) in fields.items()})


def same(one, other):
    """NaN is not equal to itself."""
    without = [msgspec.structs.replace(each, ratio=repr(each.ratio)) for each in (one, other)]
    return without[0] == without[1]


class Echo(SimpleStateMachine):
    state_type = Any
    name = "echo/1"
    command_type = result_type = query_type = Everything

    def __init__(self):
        self.commands, self.queries = [], []
        self.applied = 0

    def apply(self, command):
        self.commands.append(command)
        self.applied += 1
        return command

    def query(self, query):
        self.queries.append(query)
        return query

    def get_state(self):
        return self.applied  # the tests take from the lists, on one node only

    def set_state(self, state):
        raise NotImplementedError  # these tests restore no snapshot


class JsonCodec:
    def encode_command(self, command):
        return b"J" + msgspec.json.encode(command)

    def decode_command(self, body):
        if not body.startswith(b"J"):
            raise BadCommand("no J")
        return msgspec.json.decode(body[1:], type=Everything)

    encode_result, decode_result = encode_command, decode_command


class JsonEcho(Echo):
    codec = JsonCodec()


async def call(method, *arguments):
    if inspect.iscoroutinefunction(method):
        return await method(*arguments, timeout=30)
    return await asyncio.to_thread(method, *arguments, timeout=30)


class Cluster(AsyncExitStack):
    """Two nodes that keep their roles."""

    async def open(self, machine):
        self.urls = dict(zip(("n1", "n2"), free_urls(2), strict=True))
        config = Config(election_timeout_min_ms=20_000, election_timeout_max_ms=30_000, leader_lease_ms=20_000)
        self.leader, self.follower = [
            await self.enter_async_context(
                open_raft(name, storage="memory:", network=url, state_machine=machine, config=config)
            )
            for name, url in self.urls.items()
        ]
        await self.leader.initialize({"n1": Node(self.urls["n1"])})
        await self.leader.wait(30).any_leader()
        await self.leader.admin.add_learner("n2", Node(self.urls["n2"]))
        return self

    async def client(self, node="n1", kind=Client, **options):
        client = kind([self.urls[node]], discover=False, **options)
        if kind is Client:
            return await self.enter_async_context(client)
        self.push_async_callback(asyncio.to_thread, client.close)
        return client

    async def connections(self, codecs):
        """Each connection by name, with the node whose state machine answers its queries."""
        found = {}
        for node, raft in (("n1", self.leader), ("n2", self.follower)):
            found[f"embedded {node}"] = raft, raft
            found[f"embedded session {node}"] = await self.enter_async_context(raft.open_session(600)), None
            for codec in codecs:
                for kind in (Client, SyncClient):
                    name = f"{kind.__name__} {node} codec={codec is not None}"
                    client = await self.client(node, kind, codec=codec)
                    found[name] = client, raft
                    found[f"{name} retry_writes"] = await self.client(node, kind, codec=codec, retry_writes=True), None
                    found[f"{name} session"] = await self._session_of(client), None
        return found

    async def _session_of(self, client):
        if isinstance(client, Client):
            return await self.enter_async_context(client.open_session(600))
        session = await asyncio.to_thread(client.open_session, 600)
        self.push_async_callback(asyncio.to_thread, session.close)
        return session

    async def post(self, path, body):
        async with aiohttp.ClientSession() as http, http.post(self.urls["n1"] + path, json=body) as response:
            return await response.json()


@pytest.mark.parametrize(
    ("machine", "codecs", "fields"),
    [(Echo, [None, Echo.codec], FIELDS), (JsonEcho, [JsonEcho.codec], IN_JSON_TOO)],
    ids=["msgspec", "own codec"],
)
@pytest.mark.thorough
def test_every_connection_carries_every_type_unchanged(machine, codecs, fields):
    async def check(value):
        for name, (connection, raft) in connections.items():
            assert same(await call(connection.execute, value, Everything), value), name
            assert same(cluster.leader.machine.commands.pop(), value), name
            if raft is not None:
                assert same(await call(connection.query, value, Everything), value), name
                assert same(raft.machine.queries.pop(), value), name

    @settings(max_examples=25)
    @given(values_of(fields))
    def check_all(value):
        runner.run(check(value))

    with asyncio.Runner() as runner:
        cluster = Cluster()
        try:
            connections = runner.run(runner.run(cluster.open(machine)).connections(codecs))
            check_all()
        finally:
            runner.run(cluster.aclose())


def echo_of(command_type, result_type=Any):
    return type("Typed", (Echo,), {"command_type": command_type, "result_type": result_type})


async def test_a_watched_query_arrives_unchanged():
    query = Everything(by_pair={(1, b"\xff"): "a"}, anything={1: b"\x00"})
    async with Cluster() as cluster:
        client = await (await cluster.open(Echo)).client()
        watch = client.watch_query(query)
        await anext(watch)
        await watch.aclose()
        assert cluster.leader.machine.queries[-1] == query


async def test_plain_dicts_and_json_keep_their_meaning():
    async with Cluster() as cluster:
        client = await (await cluster.open(Echo)).client()
        applied = cluster.leader.machine.commands
        await client.write({"blob": b"\xff\x00"})
        await client.write({"blob": "dGV4dA=="})
        await client.write({"text": b"\xff\x00"})  # only JSON makes text of it
        await client.write({"by_number": {}, "names": ["x"]})
        await cluster.post("/v1/write", {"command": {"blob": "dGV4dA==", "colour": {"red": 1}}})
        assert applied == [
            Everything(blob=b"\xff\x00"),
            Everything(blob=b"text"),
            Everything(text="/wA="),
            Everything(by_number={}, names={"x"}),
            Everything(blob=b"text", colour={Colour.RED: 1}),
        ]
        with pytest.raises(BadCommand, match=r"Expected `str \| null`, got `bytes`"):
            await client.write(Everything(text=b"\xff\x00"))
        with pytest.raises(BadRequest, match=r"Expected `str \| null`, got `bytes`"):
            await client.read(Everything(text=b"\xff\x00"))


async def test_json_may_write_integer_keys_as_strings():
    async with Cluster() as cluster:
        await cluster.open(echo_of(dict[int, str]))
        assert (await cluster.post("/v1/write", {"command": {"1": "n1"}}))["ok"]
        assert cluster.leader.machine.commands == [{1: "n1"}]


async def test_a_command_is_as_deep_through_a_client_as_on_a_node():
    deep = []
    for _ in range(100):
        deep = [deep]
    async with Cluster() as cluster:
        client = await (await cluster.open(echo_of(Any))).client()
        assert await client.execute(deep, list) == deep


@pytest.mark.parametrize(("machine", "command"), [(JsonEcho, Everything()), (echo_of(bytes), b"abc")])
async def test_a_client_that_needs_the_codec_is_told_so(machine, command):
    async with Cluster() as cluster:
        await cluster.open(machine)
        with pytest.raises(BadCommand) as refused:
            await (await cluster.client()).write(command)
        assert "codec=" in refused.value.hint
        await (await cluster.client(codec=machine.codec)).write(command)
        assert cluster.leader.machine.commands == [command]


async def test_a_result_that_cannot_be_sent_is_reported_as_applied():
    class Opaque(echo_of(int)):
        def apply(self, command):
            return object() if command else 0

    async with Cluster() as cluster:
        await cluster.open(Opaque)
        pipelined = await cluster.client(codec=Opaque.codec)
        for connection in (cluster.follower, await cluster.client(), pipelined):
            with pytest.raises(RaftError) as failed:
                await connection.write(1)
            assert failed.value.outcome == "applied"
        assert (await pipelined.write_many([0, 1, 0]))[::2] == [0, 0]


async def test_a_retry_is_recognised_whatever_the_order_of_its_sets():
    first, again = {0, 8}, {8, 0}
    assert list(first) != list(again)
    async with Cluster() as cluster:
        await cluster.open(echo_of(dict[str, list[set[int]]]))
        once = SessionSerial((await cluster.enter_async_context(cluster.leader.open_session())).ref, 1, 0)
        written = await cluster.leader.write({"b": [first], "a": []}, session=once)
        assert (await cluster.follower.write({"b": [again], "a": []}, session=once)).log_id == written.log_id
        assert [list(command) for command in cluster.leader.machine.commands] == [["b", "a"]]


def test_a_command_without_sets_is_encoded_as_before():
    command = Everything(by_pair={(1, b""): "a"}, point=Point(1, b""), box=Box(set()), anything=[[], {}])
    assert with_sorted_sets(command) is command


def test_a_blocking_client_with_a_codec_can_be_passed_to_another_process():
    assert multiprocessing.reduction.ForkingPickler.dumps(SyncClient(free_urls(1), codec=echo_of(int).codec))


async def test_each_blocking_client_copies_its_codec_if_it_can():
    class Counting:
        """It stands for a codec that is not thread-safe."""

        count = 0

        def encode_command(self, command):
            self.count += 1
            return msgspec.msgpack.encode(self.count)

    class Uncopyable(MsgspecCodec): ...

    async with Cluster() as cluster:
        await cluster.open(echo_of(int))
        codecs = [Counting()] * 2 + [Uncopyable(int, int)]
        clients = [await cluster.client(kind=SyncClient, codec=each) for each in codecs]
        assert [await asyncio.to_thread(each.write, 7) for each in clients] == [1, 1, 7]
