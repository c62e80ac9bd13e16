"""The blocking client has sockets of its own, so it needs real time. ``test_regions`` has the same for ``Client``."""

import asyncio
from urllib.parse import urlsplit

import pytest
from narrow_proxy import NarrowProxy

from raftkit_core.testing.ports import free_ports
from raftkit_http import SyncClient

pytestmark = [pytest.mark.slow, pytest.mark.real_io]
VALUE = bytes(200_000)


async def test_a_download_that_outlasts_one_nodes_share_of_the_timeout_is_made_once(api_node):
    def read(url):
        others = [f"http://127.0.0.1:{port}" for port in free_ports(29)]  # each has 1 s of the timeout
        with SyncClient([url, *others], timeout=30, discover=False) as client:
            client.kv_put("large", VALUE)
            return client.kv_get("large").value

    async with api_node() as node:
        proxy = NarrowProxy(urlsplit(node.url).port, 80_000, limits_responses=True)
        async with proxy.listening() as url:
            assert await asyncio.to_thread(read, url) == VALUE
    assert proxy.carried < 1.1 * len(VALUE)
