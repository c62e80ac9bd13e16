"""A query has the same results, rights, limits and metrics in a frame as by POST."""

import asyncio
import math
import re
import threading
from collections import Counter
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import msgspec
import pytest
from direct_connections import direct_connection
from guarded_nodes import Tokens, guarded_node
from pydantic import BaseModel
from served_gateway import QUICK

from raftkit_core import Replicated, command, query
from raftkit_core.admin.tokens import revoke_token
from raftkit_core.errors import AccessDenied, BadRequest
from raftkit_http import SyncClient
from raftkit_http.client import framed_queries
from raftkit_http.client.long_queries import PatientQuery
from raftkit_http.client.thread_sockets import ThreadSocket
from raftkit_http.protocol.schema import FRAMED_QUERY_BYTES, FRAMED_RESULT_BYTES

pytestmark = pytest.mark.slow

SEEN = Counter()
"""The numbers of POSTs and of runs, and the seconds of the clock by which the node times queries."""
pack = msgspec.msgpack.encode


class Item(BaseModel):
    price: Decimal
    made: datetime
    note: str = ""


class Missing(Exception):
    pass


class Shelf(Replicated, run_on="leader"):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def mine_echo(self, value: Any) -> Any:
        if value == "missing":
            raise Missing(value)
        return 2**70 if value == "huge" else value

    @query
    def item(self, item: Item) -> Item:
        return item

    @query
    def blob(self, size: int) -> bytes:
        SEEN["runs"] += 1
        return bytes(size)

    @query
    def work(self, ms: int) -> int:
        SEEN["runs"] += 1
        for _ in range(ms):
            SEEN["seconds"] += 0.001 + self.count
        return ms


@pytest.fixture(autouse=True)
def counted_posts(monkeypatch):
    post = PatientQuery.exchange
    monkeypatch.setattr(PatientQuery, "exchange", lambda *arguments: SEEN.update(["posts"]) or post(*arguments))
    monkeypatch.setattr(framed_queries, "OPENING_SECONDS", 30)
    monkeypatch.setattr(framed_queries, "DECLINED_SECONDS", 0)
    monkeypatch.setattr("raftkit_core.replicated.running.monitor.monotonic", lambda: SEEN["seconds"])


@asynccontextmanager
async def shelf_of(folder, who="write", **options):
    async with guarded_node(Tokens(folder), state_machine=Shelf, **options) as node, node.client(who) as client:
        await Shelf(client).mine_echo(0)
        SEEN.clear()
        yield node, Shelf(client)


async def outcomes_of(node, *calls):
    async with direct_connection(node.url, node.headers("read")) as connection:
        await connection.send(pack([1, "reads", ["linearizable", list(map(pack, calls))]]))
        return msgspec.msgpack.decode(await connection.receive())[2]


async def test_each_query_of_a_frame_gets_its_own_exact_result_and_is_counted(tmp_path):
    values = [None, "ä", b"\xff", math.inf, {1: [2.0]}, 2**63]
    item = Item(price=Decimal("1.50"), made=datetime.now(UTC))
    async with shelf_of(tmp_path) as (node, shelf):
        await shelf.mine_echo("opens the connection")
        *found, missing = await asyncio.gather(*map(shelf.mine_echo, [*values, "missing"]), return_exceptions=True)
        assert (repr(found), type(missing), SEEN["posts"]) == (repr(values), Missing, 0)
        for _ in range(2):
            copy = await shelf.item(item)
            assert (repr(copy), copy.model_fields_set, SEEN["posts"]) == (repr(item), {"price", "made"}, 1)
        assert await asyncio.gather(shelf.mine_echo("huge"), shelf.mine_echo(1)) == [2**70, 1]
        metrics = (await node.ask("monitor", "GET", "/metrics")).text
        assert re.findall(r'requests_total{route="/v1/read",status="(\d)\d\d"} (\d+)', metrics) == [
            ("2", "12"),
            ("4", "1"),
        ]


async def test_a_restricted_token_uses_frames_until_it_loses_its_rights(tmp_path):
    async with shelf_of(tmp_path, "mine") as (node, shelf):
        assert (await shelf.mine_echo(1), SEEN["posts"]) == (1, 0)
        node.tokens.path.write_text(node.tokens.path.read_text().replace("prefix=mine", "prefix=blob"))
        node.access.refresh()
        await shelf.blob(1)
        denied, allowed = await asyncio.gather(shelf.mine_echo(1), shelf.blob(1), return_exceptions=True)
        assert (type(denied), allowed) == (AccessDenied, b"\0")
        revoke_token(node.tokens.path, "mine")
        node.access.refresh()
        with pytest.raises(AccessDenied, match="revoked"):
            await shelf.blob(1)


async def test_large_calls_and_results_go_by_post_and_only_a_surprise_runs_twice(tmp_path):
    large = FRAMED_RESULT_BYTES + 1
    async with shelf_of(tmp_path) as (_, shelf):
        for size, posts, runs in (large, 1, 1), (large, 1, 1), (1, 1, 1), (1, 0, 1), (large, 1, 2), (large, 1, 1):
            SEEN.clear()
            assert (len(await shelf.blob(size)), SEEN["posts"], SEEN["runs"]) == (size, posts, runs)
        assert await shelf.mine_echo(bytes(FRAMED_QUERY_BYTES)) == bytes(FRAMED_QUERY_BYTES)
        assert SEEN["posts"] == 2


async def test_a_method_that_is_long_for_once_goes_by_post_and_returns_to_frames(tmp_path):
    async with shelf_of(tmp_path) as (_, shelf):
        for ms, posts, runs in (0, 1, 1), (0, 0, 1), (30, 1, 3), (30, 1, 2), (0, 1, 1), (0, 0, 1):
            SEEN.clear()
            assert (await shelf.work(ms), SEEN["posts"], SEEN["runs"]) == (ms, posts, runs)


async def test_a_wrong_argument_is_explained(tmp_path):
    async with shelf_of(tmp_path) as (_, shelf):
        await shelf.blob(1)
        with pytest.raises(BadRequest, match="size"):
            await shelf.blob("one")


async def test_a_frame_is_bounded_in_time_bytes_and_values(tmp_path):
    async with shelf_of(tmp_path, config=msgspec.structs.replace(QUICK, max_request_objects=100)) as (node, shelf):
        await asyncio.gather(shelf.work(0), shelf.blob(0))
        for call, answered in ({"type": "work", "ms": 15}, 7), ({"type": "blob", "size": 180_000}, 5):
            outcomes = await outcomes_of(node, *[call] * 20)
            assert [each and each[0] for each in outcomes] == [True] * answered + [None] * (20 - answered)
        wide, unknown = await outcomes_of(node, {"type": "mine_echo", "value": [[]] * 200}, {"type": "add"})
        assert (wide[1]["code"], unknown) == ("REQUEST_TOO_LARGE", None)
        assert (await outcomes_of(node, bytes(FRAMED_QUERY_BYTES)))["code"] == "BAD_REQUEST"


@pytest.mark.real_io
@pytest.mark.parametrize("endpoints", [1, 2])
async def test_a_blocking_client_uses_frames_and_with_several_endpoints_its_own_thread(
    tmp_path, monkeypatch, endpoints
):
    def work():
        urls = [node.url, node.url.replace("127.0.0.1", "localhost")][:endpoints]
        with SyncClient(urls, token=node.tokens["mine"], discover=False, timeout=30) as client:
            assert [Shelf(client).mine_echo(number).result() for number in range(5)] == list(range(5))
            assert SEEN["posts"] == 1
            assert threads == [threading.current_thread()] * (3 if endpoints > 1 else 0)
            assert Shelf(client).mine_echo("huge").result() == 2**70
            with pytest.raises(Missing):
                Shelf(client).mine_echo("missing").result()

    threads = []
    ask = ThreadSocket.ask
    monkeypatch.setattr(ThreadSocket, "ask", lambda *given: threads.append(threading.current_thread()) or ask(*given))
    async with shelf_of(tmp_path) as (node, _):
        await asyncio.to_thread(work)
