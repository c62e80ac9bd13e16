"""The methods of a replicated class over HTTP: their routes, their part of ``/openapi.json``, and Python clients."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import msgspec
import pytest
from catalogue import Catalogue

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import AccessDenied, BadCommand, BadRequest, CommandRejected, ConfigError, NotFound
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_http import Client, SyncClient


@asynccontextmanager
async def serving(machine=Catalogue, **options) -> AsyncIterator[str]:
    (url,) = free_urls(1)
    async with open_raft("n1", storage="memory:", network=url, state_machine=machine, **options) as raft:
        await raft.initialize({"n1": Node(url)})
        await raft.wait(10).current_leader("n1")
        yield url


async def openapi_of(url: str, **headers: str) -> dict:
    async with aiohttp.ClientSession() as http, http.get(f"{url}/openapi.json", headers=headers) as response:
        return await response.json()


@pytest.mark.slow
@pytest.mark.real_io
async def test_methods_are_called_by_name() -> None:
    async with serving() as url, Client([url]) as client:
        assert await client.call_command("add", {"item": "bolt", "count": 3}) == 3
        assert await client.call_query("count", {"item": "bolt"}, consistency="stale") == 3
        with pytest.raises(CommandRejected, match="KeyError: nut"):
            await client.call_command("drop", {"item": "nut"})
        for arguments, message in (({}, "needs item"), ({"item": "a", "size": 1}, "has no parameter 'size'")):
            with pytest.raises(BadCommand, match=message):
                await client.call_command("add", arguments)
        for name, message in (("count", "is a query, not a command"), ("_tidy", "Catalogue/1, which has no method")):
            with pytest.raises(NotFound, match=message):
                await client.call_command(name, {})
        with SyncClient([url]) as blocking:
            assert await asyncio.to_thread(blocking.call_query, "count", {"item": "bolt"}) == 3


@pytest.mark.real_io
async def test_a_command_in_a_session_takes_effect_once() -> None:
    async with serving() as url, Client([url]) as client, client.open_session() as session:
        headers = {"Raftkit-Session": session.ref.token, "Raftkit-Serial": "1"}
        async with aiohttp.ClientSession() as http:
            for _ in range(2):
                async with http.post(f"{url}/v1/commands/add", json={"item": "bolt"}, headers=headers) as response:
                    assert (await response.json())["data"]["result"] == 1


@pytest.mark.slow
async def test_openapi_has_an_operation_with_the_types_of_each_method() -> None:
    async with serving() as url:
        document = await openapi_of(url)
    add = document["paths"]["/v1/commands/add"]["post"]
    assert add["summary"] == "Add to the stock of an item."
    assert add["requestBody"]["content"]["application/json"]["schema"] == {
        "type": "object",
        "properties": {
            "item": {"type": "string"},
            "count": {"type": "integer", "minimum": 1, "format": "int64", "description": "Default: 1."},
        },
        "required": ["item"],
        "additionalProperties": False,
    }
    envelope = document["paths"]["/v1/queries/root"]["post"]["responses"]["200"]["content"]["application/json"]
    result = envelope["schema"]["properties"]["data"]["properties"]["result"]
    schemas = document["components"]["schemas"]
    assert result == {"$ref": "#/components/schemas/app.Node"}
    assert (schemas["app.Node"]["required"], schemas["Node"]["required"]) == (["url"], ["peer"])
    references = re.findall(r'"\$ref":"([^"]*)"', msgspec.json.encode(document).decode())
    assert {each.removeprefix("#/components/schemas/") for each in references} == set(schemas)
    assert "/v1/commands/_tidy" not in document["paths"]


@pytest.mark.slow
@pytest.mark.real_io
async def test_methods_are_shown_and_called_only_with_a_fitting_token(tmp_path: Path) -> None:
    secret = new_token(tmp_path / "tokens", "ann", "read")
    async with serving(security=Security(tokens=tmp_path / "tokens")) as url, Client([url], token=secret) as client:
        assert "Catalogue" not in str(await openapi_of(url))
        assert "/v1/commands/add" in (await openapi_of(url, Authorization=f"Bearer {secret}"))["paths"]
        assert await client.call_query("count", {"item": "bolt"}) == 0
        with pytest.raises(AccessDenied):
            await client.call_command("add", {"item": "bolt"})


class Basket(Replicated, run_on="all"):
    """Its methods look like those of ``Catalogue``."""

    @command
    def add(self, item: str) -> int: ...

    @query
    def count(self, item: str) -> int: ...


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.parametrize(("machine", "name"), [(Catalogue, "Catalogue/1"), ("kv", "kv/1")])
async def test_a_class_is_not_called_on_a_cluster_with_another_machine(machine, name: str) -> None:
    async with serving(machine) as url, Client([url]) as client, client.open_session() as session:
        if machine is Catalogue:
            await Catalogue(client).add("bolt")  # the leader has recorded its types before this
        applied = (await client.status()).applied
        basket = Basket(client)
        for call in (basket.add("a"), Basket(session).add("a"), basket.count("a"), anext(basket.count("a").watch())):
            with pytest.raises((BadCommand, BadRequest), match=f"the cluster runs {name}, not Basket/1"):
                await call
        assert (await client.status()).applied == applied


def test_a_class_is_refused_by_every_handle_of_a_node_with_another_machine() -> None:
    def check(connection) -> None:
        with pytest.raises(ConfigError, match="the node runs Catalogue/1, not Basket/1"):
            Basket(connection)

    async def check_inside(raft) -> None:
        async with raft.open_session() as session, raft.leadership() as term:
            for connection in (raft, session, term):
                check(connection)

    with open_raft("n1", storage="memory:", network="memory:basket", state_machine=Catalogue) as raft:
        raft.initialize({"n1": Node("memory:basket/n1")})
        with raft.open_session() as session:
            check(raft)
            check(session)
        raft.run(check_inside)


@pytest.mark.slow
async def test_concurrent_first_calls_ask_for_the_machine_once() -> None:
    async with serving() as url, Client([url]) as client, aiohttp.ClientSession() as http:
        assert await asyncio.gather(*(Catalogue(client).add("bolt") for _ in range(50))) == list(range(1, 51))
        async with http.get(f"{url}/metrics") as response:
            assert re.findall(r'"/v1/status".* (\d+)', await response.text())[0] == "1"
