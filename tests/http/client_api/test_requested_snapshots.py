"""``GET /v1/snapshot`` waits for the snapshot that ``POST /v1/snapshot`` has asked for."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.errors import StorageError, WaitTimeout
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client


class Builds(KvStateMachine):
    """Its snapshots wait while ``may_end`` is clear, and then raise ``error``."""

    def __init__(self):
        super().__init__()
        self.may_end, self.error = asyncio.Event(), None
        self.may_end.set()

    def snapshot(self):
        async def held(chunks):
            await self.may_end.wait()
            if self.error is not None:
                raise self.error
            async for chunk in chunks:
                yield chunk

        return held(super().snapshot())


async def download(client):
    return b"".join([chunk async for chunk in client.read_snapshot()])


@asynccontextmanager
async def served():
    """The node's snapshot has the value ``first``, and lacks ``second``."""
    (url,), machine = free_urls(1), Builds()
    node = open_raft("n1", storage="memory:", network=url, state_machine=machine, initial_cluster={"n1": Node(url)})
    async with node as raft, Client([url]) as client:
        await raft.kv_put("a", b"first", timeout=20)
        await client.trigger_snapshot()
        assert b"first" in await download(client)
        await raft.kv_put("b", b"second")
        yield client, machine


@pytest.mark.slow
async def test_every_download_waits_for_it():
    async with served() as (client, machine):
        assert b"second" not in await download(client)
        machine.may_end.clear()
        await client.trigger_snapshot()
        with pytest.raises(WaitTimeout, match="still building"):
            await download(client)
        asyncio.get_running_loop().call_later(20, machine.may_end.set)
        assert [b"second" in each for each in await asyncio.gather(download(client), download(client))] == [True, True]


@pytest.mark.parametrize("seconds", [0, 5])
async def test_a_failed_build_is_reported_and_the_last_snapshot_stays_available(seconds):
    async with served() as (client, machine):
        machine.error = OSError("broken")
        machine.may_end.clear()
        asyncio.get_running_loop().call_later(seconds, machine.may_end.set)
        await client.trigger_snapshot()
        await asyncio.sleep(0.5)
        outcomes = await asyncio.gather(*[download(client) for _ in range(2 if seconds else 1)], return_exceptions=True)
        assert all(isinstance(each, StorageError) and "previous snapshot" in each.hint for each in outcomes), outcomes
        last = await download(client)
        assert (b"first" in last, b"second" in last) == (True, False)
