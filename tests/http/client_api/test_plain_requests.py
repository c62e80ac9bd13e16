"""Locks and sessions for a program that has only HTTP."""

from contextlib import asynccontextmanager

import aiohttp
import pytest

from raftkit_core import open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http.routes.table import routes

FLOOR = "Raftkit-Acknowledged-Floor"
WITH_FLOOR = [
    each
    for each in routes()
    if (FLOOR in each.headers or hasattr(each.body, "acknowledged_floor")) and "{method}" not in each.path
]


@asynccontextmanager
async def in_session():
    (url,) = free_urls(1)
    async with open_raft("n1", storage="memory:", network=url) as raft, aiohttp.ClientSession(url) as http:

        async def send(path, body, headers=None, method="POST"):
            async with http.request(method, path, json=body, headers=headers) as response:
                answer = await response.json()
                return answer.get("data") or answer["error"]

        await raft.initialize(["n1"])
        yield send, (await send("/v1/sessions", {}))["session"]


async def test_a_resent_lock_request_reports_what_is_true_now():
    async with in_session() as (send, session):

        async def token(serial):
            return (await send("/v1/places", {"session": session, "serial": serial, "name": "lock/a"}))["token"]

        first = await token(1)
        assert [await token(serial) for serial in (1, 2, 2, 3)] == [first, 0, 0, 0]
        for place in 1, 3:
            await send("/v1/places/leave", {"session": session, "place": place})
            assert await token(place) is None
        assert await token(2) > first


@pytest.mark.parametrize("route", WITH_FLOOR, ids=lambda route: f"{route.method} {route.path}")
async def test_every_route_with_a_floor_honours_its_header(route):
    async with in_session() as (send, session):
        first = {"session": session, "serial": 1, "delete": {"key": "a"}}
        assert await send("/v1/write", first) == await send("/v1/write", first)
        fields = {"session": session, "serial": 2, "place": 2}
        fields = {name: value for name, value in fields.items() if hasattr(route.body, name)}
        headers = {FLOOR: "1"} | ({} if fields else {"Raftkit-Session": session, "Raftkit-Serial": "2"})
        await send(route.path_example or route.path, route.example and route.example | fields, headers, route.method)
        assert (await send("/v1/write", first))["code"] == "RESULT_FORGOTTEN"


async def test_a_key_in_a_path_may_have_a_line_break():
    async with in_session() as (send, _):
        await send("/v1/kv/a%0Ab", {"value": "c"}, method="PUT")
        assert (await send("/v1/kv/a%0Ab", None, method="GET"))["key"] == "a\nb"
        assert (await send("/a%0Ab", {}))["code"] == "NOT_FOUND"
