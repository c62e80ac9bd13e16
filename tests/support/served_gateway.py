"""The etcd gateway of a node in this process. tests/suites/etcd/ compares its ordinary responses with those of etcd."""

import base64
import io
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from raftkit_core import Config, Node, Raft, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_http.api.middleware import ApiLimits, ClientApi
from raftkit_http.etcd.routes import etcd_routes
from raftkit_http.protocol.settings import Address
from raftkit_http.routes.table import attach_groups
from raftkit_http.server.access import Access
from raftkit_http.server.app import HttpServer


def b64(text: str | bytes) -> str:
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


QUICK = Config(heartbeat_interval_ms=10, leader_lease_ms=40, election_timeout_min_ms=40, election_timeout_max_ms=60)
"""A single node elects itself at once."""
EVERY_KEY = {"key": b64("\0"), "range_end": b64("\0")}


class Gateway:
    def __init__(self, raft: Raft, url: str, http: aiohttp.ClientSession) -> None:
        self.raft = raft
        self.url = url
        self.http = http

    async def post(self, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        data = body if isinstance(body, bytes) else json.dumps(body or {}).encode()
        async with self.http.post(f"{self.url}/v3/{path}", data=io.BytesIO(data), headers=headers) as response:
            return response.status, await response.json()

    async def ok(self, path: str, body: Any = None, **headers: str) -> Any:
        status, document = await self.post(path, body, **headers)
        assert status == 200, document
        return document

    @asynccontextmanager
    async def watch(self, request: dict[str, Any], **headers: str) -> AsyncIterator[AsyncIterator[Any]]:
        """Open a watch, and yield its documents. Each HTTP chunk must be one document."""

        async def documents() -> AsyncIterator[Any]:
            chunk = b""
            async for data, is_end in response.content.iter_chunks():
                chunk += data
                if is_end and chunk:
                    document, chunk = json.loads(chunk), b""
                    yield document.get("result", document)

        async with self.http.post(
            f"{self.url}/v3/watch", json={"create_request": request}, headers=headers
        ) as response:
            assert response.status == 200, await response.text()
            stream = documents()
            yield stream
            await stream.aclose()


@asynccontextmanager
async def gateway_of(
    raft: Raft, limits: ApiLimits | None = None, access: Access | None = None
) -> AsyncIterator[Gateway]:
    server = HttpServer(Address("127.0.0.1", 0))
    attach_groups(server, etcd_routes()).add(DEFAULT_GROUP, ClientApi(raft, limits, access))
    await server.start()
    try:
        async with aiohttp.ClientSession() as http:
            yield Gateway(raft, server.url, http)
    finally:
        await server.close()


@asynccontextmanager
async def single_node(url: str | None = None, **options: Any) -> AsyncIterator[Raft]:
    """The leader of a cluster of one node. ``options`` are passed to ``open_raft``."""
    url = url or free_urls(1)[0]
    options = {"storage": "memory:", "network": url, "config": QUICK, "initial_cluster": {"n1": Node(url)}} | options
    async with open_raft("n1", **options) as raft:
        await raft.read(lambda _: None, timeout=60)
        yield raft


@asynccontextmanager
async def gateway(
    limits: ApiLimits | None = None, access: Access | None = None, **options: Any
) -> AsyncIterator[Gateway]:
    async with single_node(**options) as raft, gateway_of(raft, limits, access) as served:
        yield served
