"""``kv_ttl`` and ``kv_expire``."""

import asyncio
from math import inf

import pytest
from connections import connected, done, each_connection

from raftkit_core import open_raft
from raftkit_core.errors import BadCommand


def renew_after_each_range(reader, writer, ttls):
    """The key then has another lease whenever a response arrives, as for a reader that is far away."""
    read = reader.kv_range

    async def kv_range(*args, **kwargs):
        found = await read(*args, **kwargs)
        ttl = next(ttls)
        await (writer.kv_delete("key") if ttl is None else writer.kv_expire("key", ttl))
        return found

    reader.kv_range = kv_range


@each_connection("leader", "follower", "Client")
@pytest.mark.parametrize("ttl", [900, inf, None])
@pytest.mark.slow
async def test_the_time_is_read_while_the_key_changes(kind, ttl):
    async with connected(kind) as cluster:
        await cluster.nodes["n1"].kv_put("key", b"", ttl=600)
        renew_after_each_range(cluster.handle, cluster.nodes["n1"], iter([ttl] * 2))
        assert await cluster.handle.kv_ttl("key") == pytest.approx(ttl, abs=70)


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_durable_machine_answers_during_renewals(tmp_path):
    machine = f"sqlite-kv:{tmp_path}/kv.db"
    async with open_raft("n1", storage="memory:", network="memory:", state_machine=machine) as raft:
        await raft.initialize(["n1"])
        await raft.kv_put("key", b"", ttl=600, timeout=30)
        assert await raft.kv_get(None) is None

        async def renew():
            for _ in range(100):
                await raft.kv_expire("key", 600)

        renewing = asyncio.create_task(renew())
        while not renewing.done():
            assert await raft.kv_ttl("key") == pytest.approx(600, abs=70)
        await renewing


@each_connection("leader", "Client", "SyncClient")
async def test_a_write_takes_the_time_of_a_permanent_key(kind):
    async def program(handle):
        await done(handle.kv_put("expired", b"1", ttl=600))
        assert [await done(handle.kv_expire(key, inf)) for key in ("expired", "absent")] == [True, False]
        await done(handle.kv_put("put", b"1", ttl=inf))
        await done(handle.kv_increment("counted", ttl=inf))
        assert [await done(handle.kv_ttl(key)) for key in ("expired", "put", "counted")] == [inf] * 3
        assert [each.value for each in await done(handle.kv_list())] == [b"1"] * 3
        assert await done(handle.lease_list()) == []
        with pytest.raises(BadCommand):
            await done(handle.lease_grant(inf))

    async with connected(kind) as cluster:
        await cluster.run(program(cluster.handle))
