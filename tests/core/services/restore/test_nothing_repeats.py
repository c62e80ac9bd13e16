"""Nothing from before a restore is mistaken for something after it."""

import asyncio
from contextlib import aclosing, suppress

import pytest
from class_forms import both_forms, on_the_leader
from restoring import all_have, backup_and_later_write, saved

from raftkit_core import Replicated, command, query
from raftkit_core.errors import Compacted, LockLost, PreconditionFailed, RaftError, SessionExpired
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put
from raftkit_core.types.session import SessionSerial

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Desk(Replicated, name="desk/1", run_on="all"):
    tickets: dict[int, str]

    @command
    def add(self, text: str) -> int:
        self.tickets[number := self.new_id()] = text
        return number

    @command
    def remind(self, seconds: int) -> None:
        self.after(seconds=seconds).add("reminder")

    @query
    def texts(self) -> list[str]:
        return list(self.tickets.values())


async def test_revisions_never_repeat(tmp_path):
    async with memory_cluster() as cluster:
        file, raft = await backup_and_later_write(cluster, tmp_path), cluster.raft("n2")
        for _ in range(3):
            lost = await raft.kv_put("k", b"lost")
            done = await raft.admin.restore(file)
            assert (await raft.kv_put("k", b"later")).revision > done.index > lost.revision
            with pytest.raises(PreconditionFailed):
                await raft.kv_put("k", b"wrong", if_revision=lost.revision)


@both_forms(Desk)
@pytest.mark.parametrize("into", ["the same cluster", "a new one"])
@pytest.mark.thorough(unless="the same cluster-leader")
async def test_ids_and_fencing_tokens_never_repeat(tmp_path, kind, into):
    async def numbers(raft):
        async with raft.lock("report") as held:
            return await kind(raft).add("one"), held.token

    async with memory_cluster(machine=kind) as first, memory_cluster(machine=kind, seed=2) as second:
        await numbers(first.raft("n1"))
        file, raft = await saved(first, tmp_path), (first if into == "the same cluster" else second).raft("n1")
        for _ in range(20):
            lost = await numbers(first.raft("n1"))
        for _ in range(2):
            await raft.admin.restore(file, into=(await raft.status()).cluster_id)
            assert await kind(raft).texts() == ["one"]
            later = await numbers(raft)
            assert all(lost[each] < later[each] < 2**53 for each in (0, 1))
            lost = later


@pytest.mark.parametrize("opened", ["before the backup", "after it"])
async def test_a_retry_is_not_applied_again(tmp_path, opened):
    async with memory_cluster() as cluster:
        raft = cluster.raft("n2")
        session = await raft.open_session() if opened == "before the backup" else None
        file = await backup_and_later_write(cluster, tmp_path)
        session = session or await raft.open_session()
        serial = SessionSerial(session.ref, 1, 0)
        await raft.write(Put("k", b"once"), session=serial)
        await raft.admin.restore(file)
        with pytest.raises(SessionExpired):
            await raft.write(Put("k", b"once"), session=serial)
        await all_have(cluster, b"old")
        await session.close()


@pytest.mark.parametrize("taken", ["before the backup", "after it"])
async def test_an_old_lock_guards_no_write_and_stays_taken_until_it_expires(tmp_path, taken):
    async with memory_cluster() as cluster:
        holder, other, now = cluster.raft("n2"), cluster.raft("n3"), asyncio.get_running_loop().time
        lock = holder.lock("report")
        held = await lock.acquire() if taken == "before the backup" else None
        file = await backup_and_later_write(cluster, tmp_path)
        held = held or await lock.acquire()
        await other.admin.restore(file)
        began = now()
        with pytest.raises(LockLost):
            await held.write(Put("k", b"guarded"))
        async with other.lock("report") as later:
            assert (held.is_valid, later.token > held.token, 14 < now() - began < 20) == (False, True, True)
        with suppress(LockLost):
            await lock.release()
        await all_have(cluster, b"old")


async def test_leases_start_again_and_later_ones_vanish(tmp_path):
    async with memory_cluster() as cluster:
        raft = cluster.raft("n2")
        await raft.kv_put("kept", b"1", lease=await raft.lease_grant(10))
        await asyncio.sleep(8)
        file, later = await saved(cluster, tmp_path), await raft.lease_grant(600)
        await asyncio.sleep(30)
        await raft.admin.restore(file)
        with pytest.raises(RaftError, match="lease"):
            await raft.lease_keep_alive(later)
        assert (await raft.lease_grant(600)).id > later.id
        await asyncio.sleep(9)
        assert await raft.kv_get("kept") is not None
        await asyncio.sleep(3)
        assert await raft.kv_get("kept") is None


async def test_watches_end_on_every_node_and_cannot_resume(tmp_path):
    async with memory_cluster() as cluster:
        file = await backup_and_later_write(cluster, tmp_path)
        await all_have(cluster, b"new")
        revision = (await cluster.raft("n1").kv_get("probe")).revision
        watches = [raft.watch("k") for raft in cluster.rafts.values()]
        await cluster.raft("n1").admin.restore(file)
        await all_have(cluster, b"old")
        for raft, watch in zip(cluster.rafts.values(), watches, strict=True):
            with pytest.raises(Compacted):
                await anext(watch)
            with pytest.raises(Compacted):
                await anext(raft.watch("k", revision + 1))


@pytest.mark.parametrize("later_writes", [0, 1])
async def test_the_change_feed_reports_the_break_also_after_a_restart(tmp_path, later_writes):
    kind = on_the_leader(Desk)

    async def cursor_of(raft):
        return [piece async for piece in raft.export(kind)][-1].cursor

    async def events(raft, cursor):
        return [event.method async for event in raft.changes(kind, after=cursor, follow=False)]

    async with memory_cluster(machine=kind) as cluster:
        await kind(raft := cluster.raft("n1")).add("old")
        file, cursors = await saved(cluster, tmp_path), [await cursor_of(raft)]
        for _ in range(later_writes):
            await kind(raft).add("lost")
            cursors.append(await cursor_of(raft))
        async with aclosing(raft.changes(kind, after=cursors[-1])) as feed:
            following = asyncio.ensure_future(anext(feed))
            await raft.admin.restore(file)
            with pytest.raises(Compacted):
                await following
        fresh = await cursor_of(raft)
        await kind(raft).add("later")
        for _ in range(2):
            for node_id in list(cluster.rafts):
                await kind(raft := cluster.raft(node_id)).texts()
                for cursor in cursors:
                    with pytest.raises(Compacted):
                        await events(raft, cursor)
                assert await events(raft, fresh) == ["add"]
                await cluster.restart(node_id)


@both_forms(Desk)
@pytest.mark.parametrize("leader", ["the same", "a follower", "a node that was down"])
@pytest.mark.thorough
async def test_a_timer_has_the_time_left_that_it_had_in_the_backup(tmp_path, kind, leader):
    async with memory_cluster(machine=kind) as cluster:
        raft = await cluster.leader()
        desk, other = kind(raft), next(each for each in cluster.rafts if each != raft.id)
        await desk.remind(60)
        file = await saved(cluster, tmp_path)
        await asyncio.sleep(200)
        assert await desk.texts() == ["reminder"]
        await desk.add("late")
        if leader == "a node that was down":
            await cluster.kill(other)
        await raft.admin.restore(file, without=[other])
        if leader == "a node that was down":
            await cluster.start(other)
        await asyncio.sleep(5)
        if leader != "the same":
            await raft.admin.transfer_leader(other)
        await asyncio.sleep(53)
        assert await desk.texts() == []
        await asyncio.sleep(6)
        assert await desk.texts() == ["reminder"]
