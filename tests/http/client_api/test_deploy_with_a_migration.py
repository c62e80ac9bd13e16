"""A client with the new class waits for its migration. Earlier clients and calls in JSON are served meanwhile."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import pytest
from euros_and_cents import Cents, Euros
from guarded_nodes import Tokens, guarded_node
from in_folders import FAST, InFolders
from waiting import eventually

from raftkit_core import Security
from raftkit_core.errors import Overloaded, QuorumNotEnough, RaftError
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient

UNFINISHED = r"migration 1, to_cents\(\), is pending until all nodes have this release"
SECRET = "5e" * 32


@asynccontextmanager
async def first_node_upgraded(folder, urls, **options):
    async with InFolders(folder, 3, urls=urls, settings=FAST, state_machine=Euros, **options) as cluster:
        await cluster.start_all()
        await Euros(await cluster.initialize(), timeout=60).set_price("bolt", 2)
        await upgrade(cluster, "n1")
        yield cluster


async def upgrade(cluster, *nodes):
    for node in nodes:
        await cluster.stop(node)
        await cluster.start(node, options={"state_machine": Cents})


@pytest.mark.slow
@pytest.mark.real_io
async def test_clients_of_the_new_class_wait_over_tls(tmp_path):
    def call_blocking():
        with SyncClient(urls[:1], secret=SECRET, retry_writes=True) as client:
            Euros(client, timeout=60).set_price("earlier", 3)  # so that later calls could go from this thread
            Cents(client, timeout=0.4).set_price("blocking", 300)

    urls = [url.replace("http:", "https:") for url in free_urls(3)]
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(SECRET)
    async with (
        first_node_upgraded(tmp_path, urls, security=Security(secret_file=secret)) as cluster,
        Client(urls[:1], secret=SECRET, timeout=60) as client,
    ):
        patient = asyncio.create_task(Cents(client).set_price("patient", 300))
        assert await Euros(client).price("bolt") == 2
        async with client.open_session() as session:
            calls = [
                Cents(client, timeout=0.4).set_price("plain", 300),
                Cents(session, timeout=0.4).set_price("in a session", 300),
                Cents(client, timeout=0.4).price("bolt"),
                asyncio.to_thread(call_blocking),
            ]
            for call in calls:
                with pytest.raises(Overloaded, match=UNFINISHED):
                    await call
        watched = asyncio.create_task(Cents(client).price("bolt").until())
        await upgrade(cluster, "n2", "n3")
        await patient
        assert await watched == 200
        assert await Cents(client).all_prices() == {"bolt": 200, "earlier": 300, "patient": 300}


@pytest.mark.slow
@pytest.mark.real_io
async def test_an_upgraded_node_serves_calls_in_json(tmp_path):
    async def post(path, **arguments):
        async with aiohttp.request("POST", f"{urls[0]}/v1/{path}", json=arguments, raise_for_status=True) as response:
            return (await response.json())["data"]["result"]

    urls = free_urls(3)
    async with first_node_upgraded(tmp_path, urls) as cluster:
        assert await Euros(cluster.rafts["n1"], timeout=60).price("bolt") == 2
        await post("commands/set_price", item="nut", price=3)
        assert await post("queries/price", item="nut") == 3
        async with aiohttp.request("GET", f"{urls[0]}/readyz") as response:
            assert response.ok
        await upgrade(cluster, "n2", "n3")
        assert await Cents(cluster.rafts["n1"], timeout=60).all_prices() == {"bolt": 200, "nut": 300}


@pytest.mark.parametrize("release", [Euros, Cents])
async def test_a_token_of_few_rights_learns_whether_the_migration_has_run(release, tmp_path):
    tokens = Tokens(tmp_path, prefixes=("price",))
    async with guarded_node(tokens, state_machine=release) as node, node.client("reader") as client:
        if release is Cents:
            assert await Cents(client).price("bolt") is None
        else:
            with pytest.raises(Overloaded, match=UNFINISHED):
                await Cents(client).price("bolt")


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_client_with_a_short_timeout_learns_that_there_is_no_leader_and_then_of_the_migration(tmp_path):
    urls = free_urls(1)
    async with InFolders(tmp_path, 1, urls=urls, settings=FAST, state_machine=Cents) as cluster, Client(urls) as client:
        await cluster.start_all()
        with pytest.raises(QuorumNotEnough, match="n1 knows no leader"):
            await Cents(client, timeout=1).all_prices()
        await Cents(await cluster.initialize(), timeout=60).set_price("bolt", 200)
        assert await eventually(lambda: Cents(client, timeout=0.2).price("bolt"), ignoring=(RaftError,)) == 200
