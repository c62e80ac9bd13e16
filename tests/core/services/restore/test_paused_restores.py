"""The pause in which the caller of a restore saves the present state. It never outlasts that restore."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from office import Office
from restoring import all_have, backup_and_later_write, refusal, saved

from raftkit_core.admin.restore import Restore
from raftkit_core.errors import NotApplied, Overloaded
from raftkit_core.services.restore.service import ABANDONED_SECONDS
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.operations import PauseForRestore, PrepareEdit

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def checked(raft, file):
    async with (restore := Restore(raft.admin._send_restore_step, 60)).checked(file, None, ()) as plan:
        yield restore, plan


async def paused_nodes(cluster):
    return [node_id for node_id, raft in cluster.rafts.items() if (await raft.status()).commands_paused]


@pytest.mark.parametrize("is_run", [True, False])
@pytest.mark.slow
async def test_it_lasts_until_the_restore_or_the_cancel(tmp_path, is_run):
    async with memory_cluster() as cluster:
        file, leader = await backup_and_later_write(cluster, tmp_path), await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        async with checked(follower, file) as (restore, plan):
            await restore.pause()
            await asyncio.sleep(2 * ABANDONED_SECONDS)
            for raft in leader, follower:
                with pytest.raises(Overloaded, match="being restored"):
                    await raft.kv_put("k", b"lost")
            assert (await follower.kv_get("k")).value == b"new"
            if is_run:
                await restore.run(plan)
        assert await paused_nodes(cluster) == []
        await all_have(cluster, b"old" if is_run else b"new")


@pytest.mark.slow
async def test_silence_ends_it_and_the_restore(tmp_path):
    async with memory_cluster() as cluster:
        file, leader = await backup_and_later_write(cluster, tmp_path), await cluster.leader()
        await (restore := Restore(leader.admin._send_restore_step, 60, "silent"))._upload(file, lambda size: None)
        plan = await leader.call(PauseForRestore("silent"))
        await asyncio.sleep(ABANDONED_SECONDS - 1)
        assert await paused_nodes(cluster) == [leader.id]
        await asyncio.sleep(2)
        await leader.kv_put("k", b"later")
        await refusal(restore.run(plan))
        await all_have(cluster, b"later")


async def test_a_change_of_leader_ends_it_and_the_restore(tmp_path):
    async with memory_cluster() as cluster:
        file, leader = await backup_and_later_write(cluster, tmp_path), await cluster.leader()
        async with checked(leader, file) as (restore, plan):
            await restore.pause()
            await leader.admin.transfer_leader()
            await leader.kv_put("k", b"later")
            await asyncio.sleep(1)
            assert await paused_nodes(cluster) == []
            await leader.admin.transfer_leader(leader.id)
            await refusal(restore.run(plan))
        await all_have(cluster, b"later")


@pytest.mark.slow
async def test_it_excludes_the_pause_for_an_edit(tmp_path):
    """The end of either would end both."""
    async with memory_cluster(machine=Office) as cluster:
        await asyncio.sleep(3)
        file, leader = await saved(cluster, tmp_path), await cluster.leader()
        async with checked(leader, file) as (restore, _):
            await restore.pause()
            with pytest.raises(NotApplied, match="restores a backup"):
                await leader.call(PrepareEdit())
            assert await paused_nodes(cluster) == [leader.id]
        async with checked(leader, file) as (restore, _):
            await leader.call(PrepareEdit())
            assert "prepared for an edit" in (await refusal(restore.pause())).message
        assert await paused_nodes(cluster) == list(cluster.rafts)
