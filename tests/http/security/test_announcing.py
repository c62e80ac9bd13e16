"""Joining over HTTP with TLS, and the routes of autopilot."""

import asyncio
import logging
import socket
import ssl
from contextlib import AsyncExitStack, suppress

import aiohttp
import msgspec
import pytest
from waiting import eventually

from raftkit_core import AutopilotPolicy, Node, open_raft
from raftkit_core.errors import AccessDenied, BadRequest, Unreachable
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.autopilot import Announcement
from raftkit_core.types.security import Security
from raftkit_http import Client, SyncClient
from raftkit_http.peer.announce import SeedResolver
from raftkit_http.peer.network import HttpNetworkFactory
from raftkit_http.protocol.settings import Address, HttpSettings
from raftkit_http.protocol.tls import ca_context

pytestmark = pytest.mark.slow

POLICY = AutopilotPolicy(3, ("db-*",), stable_after_ms=0)


@pytest.mark.real_io
@pytest.mark.thorough
async def test_nodes_join_by_a_name_that_no_certificate_has(authority, caplog) -> None:
    caplog.set_level(logging.INFO, "raftkit")
    async with AsyncExitStack() as stack:
        ports = dict(zip(("db-1", "db-2", "db-3", "stranger"), free_ports(4), strict=True))
        seed = f"https://localhost:{ports['db-1']}"

        async def start(node_id: str):
            options = {"network": f"https://127.0.0.1:{ports[node_id]}", "security": authority.named(node_id)}
            raft = open_raft(node_id, storage="memory:", join=[seed], tags={"zone": node_id}, **options)
            return await stack.enter_async_context(raft)

        first = await start("db-1")
        url = f"https://127.0.0.1:{ports['db-1']}"
        client = await stack.enter_async_context(Client([url], ca=authority.ca_file, timeout=30))
        (found,) = [each for each in await client.admin.discover(seed) if each.error is None]
        assert (found.id, found.node.peer, found.trace) == ("db-1", url, None)
        with pytest.raises(Exception, match="db-1 is joining"):
            await client.check_ready(url)
        await client.initialize({found.id: found.node})
        assert (await client.admin.set_autopilot(POLICY)).policy == POLICY
        second, third, stranger = [await start(node_id) for node_id in ("db-2", "db-3", "stranger")]
        await eventually(
            lambda: first.metrics().value.committed_membership.membership.configs == (("db-1", "db-2", "db-3"),)
        )
        await eventually(lambda: second.joining is third.joining is None and "no pattern" in stranger.joining)

        def show():
            with SyncClient([f"https://127.0.0.1:{ports['db-2']}"], ca=authority.ca_file, timeout=30) as blocking:
                return blocking.admin.autopilot_status()

        status = await asyncio.to_thread(show)
        assert [member.zone for member in status.members] == ["db-1", "db-2", "db-3"]
        assert [applicant.id for applicant in status.applicants] == ["stranger"]
        assert "join of stranger, refused: stranger matches no pattern" in caplog.text
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=ca_context(authority.ca_file))) as http:
            async with http.get(f"https://127.0.0.1:{ports[status.leader]}/metrics") as response:
                assert "raftkit_autopilot_goal_voters 3.0" in await response.text()
            for body in ({}, {"policy": {"voter": 5}}, {"policy": {"voters": 4}}):
                async with http.post(f"{url}/v1/autopilot", json=body) as response:
                    assert response.status == 400
        with pytest.raises(BadRequest):
            await client.admin.discover("db")
        assert (await client.admin.set_autopilot(None)).policy is None


async def test_both_sides_of_an_announcement_need_a_node_certificate_of_the_ca(authority, other_authority) -> None:
    async def announce(security: Security, url: str, node_id: str = "db-2"):
        network = HttpNetworkFactory(HttpSettings.parse("https://127.0.0.1:0", security))
        fields = {"cluster": "default", "cluster_id": None, "group": "default", "start": "0"}
        sent = Announcement(intent="probe", node_id=node_id, node=Node(url, store_id="2" * 32), **fields)
        try:
            return await network.announce(url, sent, 30)
        finally:
            await network.close()

    named, unnamed = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    good = authority.named("db-2")
    async with (
        open_raft("db-1", storage="memory:", network=named, security=authority.named("db-1")),
        open_raft("db-3", storage="memory:", network=unnamed, security=authority.node("db-3")),
    ):
        assert (await announce(good, named)).node_id == "db-1"
        with pytest.raises(AccessDenied, match="is that of db-2, not of"):
            await announce(good, named, "db-4")
        with pytest.raises(AccessDenied, match="needs a certificate with the URI"):
            await announce(authority.node("db-4"), named, "db-4")
        with pytest.raises(AccessDenied, match="has no URI"):
            await announce(good, unnamed)
        foreign = other_authority.named("db-5")
        for security in (foreign, msgspec.structs.replace(foreign, ca=authority.ca_file)):
            with pytest.raises(Unreachable):
                await announce(security, named, "db-5")


@pytest.mark.real_io
async def test_an_announcement_closes_its_connection_without_the_help_of_the_peer(authority) -> None:
    """A command's event loop ends right after the response, and would leave the socket open."""
    files = authority.named("db-1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)

    def answer_and_wait_for_the_end(listener: socket.socket) -> None:
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv()
            connection.sendall(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
            with socket.socket(fileno=connection.detach()) as plain, suppress(ConnectionResetError):
                plain.settimeout(10)  # asyncio would wait for 30 s
                while plain.recv(4096):
                    pass

    network = HttpNetworkFactory(HttpSettings.parse("https://127.0.0.1:0", authority.named("db-2")))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        serving = asyncio.create_task(asyncio.to_thread(answer_and_wait_for_the_end, listener))
        fields = {"cluster": "default", "cluster_id": None, "group": "default", "start": "0"}
        with pytest.raises(Unreachable, match="status 404"):
            await network.announce(url, Announcement(intent="probe", node_id="db-2", node=Node(url), **fields), 30)
        await network.close()
        await serving


async def test_a_seed_gives_all_its_addresses_anew_but_a_slow_lookup_is_not_repeated() -> None:
    lookups = []

    class SlowNames:
        async def resolve(self, host, port, family):
            lookups.append(asyncio.get_running_loop().create_future())
            return [{"host": ip} for ip in await lookups[-1]]

    seeds, seed = SeedResolver(SlowNames), Address("db", 7401)
    for _ in range(3):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(seeds.resolve(seed), 0.01)
    for count, found in enumerate((["::1", "127.0.0.2", "::1"], ["127.0.0.3"]), 1):
        asked = asyncio.ensure_future(seeds.resolve(seed))
        await asyncio.sleep(0)
        await eventually(lambda count=count: len(lookups) == count)
        lookups[-1].set_result(found)
        assert await asked == sorted({Address(ip, 7401).url for ip in found})


async def test_a_malformed_announcement_or_one_from_a_browser_is_refused() -> None:
    (url,) = (f"http://127.0.0.1:{port}" for port in free_ports(1))
    packed = {"Content-Type": "application/msgpack"}
    cases = [(b"\xc1", packed, 400), (bytes(40_000), packed, 400), (b"", {}, 403), (b"", packed | {"Origin": url}, 403)]
    async with open_raft("n1", storage="memory:", network=url), aiohttp.ClientSession() as http:
        for body, headers, status in cases:
            async with http.post(f"{url}/raft/v1/default/announce", data=body, headers=headers) as response:
                assert response.status == status
