"""The work of opening groups at one address grows only in proportion to their number."""

import asyncio

import pytest

from raftkit_core import Raft, load_plugins, open_raft
from raftkit_core.testing.ports import free_urls

pytestmark = pytest.mark.slow


async def test_each_group_records_once_that_it_shares_its_address(monkeypatch):
    recorded, record, (url,), plugins = [], Raft.record_shared_address, free_urls(1), load_plugins()

    async def record_slowly(raft):
        recorded.append(raft.group)
        await asyncio.sleep(0.02)
        await record(raft)

    async def opened(group):
        return await open_raft("n1", group=group, storage="memory:", network=url, plugins=plugins)

    monkeypatch.setattr(Raft, "record_shared_address", record_slowly)
    nodes = [await opened("a"), *await asyncio.gather(*map(opened, "bcde"))]
    await asyncio.gather(*(raft.shutdown() for raft in nodes))
    assert sorted(recorded) == list("abcde")
    assert all(raft.has_shared_address for raft in nodes)
