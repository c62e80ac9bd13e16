"""The response to HEAD has no body, so its connection can take the next request (RFC 9110, section 9.3.2)."""

import asyncio
from urllib.parse import urlsplit

import pytest
from office import Office

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client
from raftkit_http.api.middleware import LARGE_ANSWER_BYTES

pytestmark = pytest.mark.slow


async def check_head(url, path):
    reader, writer = await asyncio.open_connection(urlsplit(url).hostname, urlsplit(url).port)
    try:
        async with asyncio.timeout(30):
            for request in f"HEAD {path}", "GET /livez":
                writer.write(f"{request} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
                assert (await reader.readuntil(b"\r\n\r\n"))[:13] == b"HTTP/1.1 200 ", path
    finally:
        writer.close()
        await writer.wait_closed()


async def test_keys_lists_watches_and_snapshots():
    (url,) = free_urls(1)
    async with open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft:
        async with Client([url]) as client:
            for size in 1, LARGE_ANSWER_BYTES // 2, LARGE_ANSWER_BYTES + 1, 1_000_000:
                await client.kv_put("k", b"x" * size)
                for path in "/v1/kv/k", "/v1/kv?prefix=":
                    await check_head(url, path)
            await client.trigger_snapshot(url)
        await raft.wait(20).metrics(lambda metrics: metrics.snapshot is not None, "a snapshot")
        for path in "/v1/snapshot", "/v1/watch?prefix=", "/v1/watch?prefix=&from_revision=1":
            await check_head(url, path)


@pytest.mark.parametrize("path", ["/v1/state/export", "/v1/state/changes"])
async def test_the_data_of_a_class(path):
    (url,) = free_urls(1)
    cluster = {"n1": Node(url)}
    async with open_raft("n1", storage="memory:", network=url, state_machine=Office, initial_cluster=cluster) as raft:
        await Office(raft, timeout=30).book("ann")
        for _ in range(3):  # more than may run at a time
            await check_head(url, path)
