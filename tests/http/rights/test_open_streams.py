"""Each long-lived route ends when its token is revoked, and an audited one is logged when it begins."""

import asyncio
import logging
import os
from contextlib import suppress

import aiohttp
import pytest
from direct_connections import direct_connection
from guarded_nodes import Tokens, guarded_node

from raftkit_core import Replicated, command
from raftkit_core.admin.tokens import begin_rotation, end_rotation, revoke_token, write_private
from raftkit_core.node.server_access import NodeAccess
from raftkit_http import Client
from raftkit_http.etcd.routes import etcd_routes
from raftkit_http.routes import frame_server
from raftkit_http.routes.table import served_routes

pytestmark = pytest.mark.slow

STREAMS = {route.path: route for route in served_routes(etcd_routes()) if route.long_lived}
DATA_BYTES = 40_000_000
"""More than the sockets can buffer."""


class Files(Replicated, name="files/1", run_on="leader"):
    files: dict[int, bytes]

    @command
    def add(self) -> None:
        self.files[len(self.files)] = os.urandom(DATA_BYTES // 100)


def revoke(node, name):
    revoke_token(node.tokens.path, name)
    assert node.access.refresh()


@pytest.mark.parametrize("path", sorted(STREAMS.keys() - {"/v1/ws"}))
@pytest.mark.thorough(keep_one_in=2)
async def test_a_stream_is_audited_at_once_and_ends_with_its_token(path, tmp_path, caplog):
    route = STREAMS[path]
    is_audited = route.role in ("backup", "admin")
    caplog.set_level(logging.INFO, "raftkit.audit")
    async with guarded_node(Tokens(tmp_path), **({"state_machine": Files} if is_audited else {})) as node:
        if is_audited:
            for _ in range(100):
                await Files(node.raft).add()
            await node.ask("admin", "POST", "/v1/snapshot", {})
            await node.raft.wait(30).metrics(lambda each: each.snapshot is not None, "a snapshot")
        body = {"create_request": {"key": "YQ=="}} if route.method == "POST" else None
        line, received = f"{route.role} from 127.0.0.1: {route.method} {path} 200", 0
        async with node.http.request(route.method, node.url + path, json=body, headers=node.headers(route.role)) as got:
            assert (got.status, caplog.text.count(line)) == (200, is_audited)
            revoke(node, route.role)
            with suppress(aiohttp.ClientError):
                async with asyncio.timeout(20):
                    async for chunk in got.content.iter_any():
                        received += len(chunk)
    assert received < DATA_BYTES / 2
    assert caplog.text.count(line) == is_audited
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def test_only_the_idle_connections_of_a_revoked_token_are_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(frame_server, "TOKEN_CHECK_SECONDS", 0.02)
    async with (
        guarded_node(Tokens(tmp_path)) as node,
        node.http.ws_connect(node.url + "/v1/ws", headers=node.headers("read")) as other,
        node.http.ws_connect(node.url + "/v1/ws", headers=node.headers("write")) as socket,
        direct_connection(node.url, node.headers("write")) as direct,
    ):
        revoke(node, "write")
        assert (await socket.receive(10)).type is aiohttp.WSMsgType.CLOSE
        assert await direct.receive() == b""
        with pytest.raises(TimeoutError):
            await other.receive(0.1)


async def test_a_long_poll_tells_a_revoked_token_nothing(tmp_path):
    async with guarded_node(Tokens(tmp_path)) as node, node.raft.register("web", b"first"):
        after = (await NodeAccess(node.raft).line("register/web")).revision
        polling = asyncio.create_task(node.ask("read", "GET", f"/v1/places/register/web?after={after}&wait_ms=4000"))
        await asyncio.sleep(0.2)
        assert not polling.done()
        revoke(node, "read")
        async with node.raft.register("web", b"second"):
            assert (await polling).status == 401


async def test_a_waiter_gets_its_lock_through_a_new_secret(tmp_path, monkeypatch):
    monkeypatch.setattr(frame_server, "TOKEN_CHECK_SECONDS", 0.02)
    file = tmp_path / "secret"
    async with guarded_node(tokens := Tokens(tmp_path)) as node:
        write_private(file, tokens["write"])
        async with Client([node.url], token_file=file, discover=False) as client:
            await client.kv_put("k", b"")
            async with node.raft.lock("a"):
                waiting = asyncio.create_task((lock := client.lock("a")).acquire())
                await asyncio.sleep(0.3)
                write_private(file, begin_rotation(tokens.path, "write")[0])
                end_rotation(tokens.path, "write", keep="new")
                node.access.refresh()
                await asyncio.sleep(0.2)
            assert (await waiting).is_valid
            await client.kv_put("k", b"")
            await lock.release()
