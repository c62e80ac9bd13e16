"""uvicorn runs applications on uvloop, whose TLS transports are not those of asyncio."""

import asyncio
import secrets
import sys

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client
from raftkit_http.client.exchange import retire_connections

pytestmark = [pytest.mark.real_io, pytest.mark.skipif(sys.platform == "win32", reason="not applicable: no uvloop")]


@pytest.fixture(params=["asyncio", "uvloop"])
def loop_factory(request):
    return pytest.importorskip(request.param).new_event_loop


@pytest.mark.slow
async def test_a_client_works_with_tls_and_forgets_its_closed_connections():
    url, secret = f"https://127.0.0.1:{free_ports(1)[0]}", secrets.token_hex(32)
    async with (
        open_raft("n1", storage="memory:", network=url, secret=secret, initial_cluster={"n1": Node(url)}),
        Client([url], secret=secret, timeout=30) as client,
    ):
        await client.kv_put("k", b"v")
        assert (await client.kv_get("k")).value == b"v"
        session = client._http()
        for _ in range(10):
            await asyncio.sleep(0.002)
            retire_connections(session, url)
            await client.status()
        transports = set(session.connector._transports)
        assert 0 < len(transports) < 5
    assert all(each.is_closing() for each in transports)
