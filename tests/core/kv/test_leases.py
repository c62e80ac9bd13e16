"""Leases, ranges and conditional transactions on whole nodes, in virtual time."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from raftkit_core import Config, Raft
from raftkit_core.errors import (
    BadCommand,
    BadRequest,
    CommandRejected,
    Compacted,
    LeaseNotFound,
    LevelTooLow,
    NoSpace,
    PreconditionFailed,
    QuorumNotEnough,
)
from raftkit_core.kv.lease_timers import STEP_LEASES, LeaseTimers
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.keys import (
    KV_LEVELS,
    Compare,
    DeleteRange,
    Grant,
    If,
    KeyChange,
    KeyRange,
    KeyRecord,
    Lease,
    LeaseStatus,
    PutRecord,
    Range,
)
from raftkit_core.types.kv import KV_NEW_IN, Put, WriteResult
from raftkit_core.types.operations import OpenSession
from raftkit_core.types.session import SessionSerial

pytestmark = pytest.mark.virtual_time


def now() -> float:
    return asyncio.get_running_loop().time()


async def follower_of(cluster: Any) -> Raft:
    leader = await cluster.leader()
    return next(raft for raft in cluster.rafts.values() if raft is not leader)


async def test_a_key_expires_after_its_time_to_live_unless_it_is_put_again() -> None:
    async with memory_cluster(3) as cluster:
        raft = await follower_of(cluster)
        began = now()
        done = await raft.kv_put("short", b"1", ttl=2)
        assert done == WriteResult(done.revision)
        for _ in range(3):
            await raft.kv_put("renewed", b"", ttl=1)
        await raft.kv_put("kept", b"", ttl=1)
        with pytest.raises(PreconditionFailed):
            await raft.kv_put("kept", b"", ttl=1, if_revision=0)
        assert len(await raft.lease_list()) == 3, "a replaced or refused put leaves no lease behind"
        await raft.kv_put("kept", b"for good")

        event = await anext(raft.watch("short", done.revision + 1))
        assert (event.value, event.previous_revision) == (None, done.revision)
        assert 2 <= now() - began < 2.3
        assert [item.key for item in await raft.kv_list()] == ["kept"]
        assert await raft.lease_list() == []


async def test_keep_alives_hold_a_lease_without_log_entries_and_its_keys_end_together() -> None:
    async with memory_cluster(3) as cluster:
        raft = await follower_of(cluster)
        lease = await raft.lease_grant(1)
        await raft.kv_put("b", b"2", lease=lease.id)
        last = (await raft.kv_put("a", b"1", lease=lease.id)).revision
        for _ in range(5):
            await asyncio.sleep(0.8)
            assert await raft.lease_keep_alive(lease.id) == LeaseStatus(lease.id, 1000, 1000)
        await asyncio.sleep(0.5)
        status = await raft.lease_status(lease.id, keys=True)
        assert status.keys == ("a", "b")
        assert 400 < status.remaining_ms <= 500

        assert await raft.watch_range(KeyRange()).take(1) == [
            KeyChange("a", last + 1, None, KeyRecord("a", b"1", last, last, 1, lease.id)),
            KeyChange("b", last + 1, None, KeyRecord("b", b"2", last - 1, last - 1, 1, lease.id)),
        ]
        for call in (raft.lease_keep_alive, raft.lease_status, raft.lease_revoke):
            for unknown in (lease.id, 0, -1):
                with pytest.raises(LeaseNotFound):
                    await call(unknown)
        with pytest.raises(LeaseNotFound):
            await raft.kv_put("a", b"", lease=lease.id)


@pytest.mark.slow
async def test_a_new_leader_gives_every_lease_its_full_time_and_a_cut_off_one_renews_none() -> None:
    async with memory_cluster(3) as cluster:
        old, other = await cluster.leader(), await follower_of(cluster)
        first, *_ = await old.write_many([Grant(10_000)] * 1500)
        await asyncio.sleep(9)
        cluster.hub.isolate(old.id)
        cut_at = now()
        await asyncio.sleep(3)
        with pytest.raises(QuorumNotEnough):
            await old.lease_keep_alive(first.data.id, timeout=1)
        await asyncio.sleep(cut_at + 10 - now())
        assert len(await other.lease_list(limit=2000)) == 1500
        await asyncio.sleep(4)
        assert await other.lease_list() == []


async def test_a_retry_in_a_session_gets_the_first_result() -> None:
    async with memory_cluster(3) as cluster:
        raft = await follower_of(cluster)
        session = (await raft.call(OpenSession())).session
        create = If([Compare("a", "version", "==", 0)], [PutRecord("a", b"1"), Range("a")])
        for serial, command in enumerate([Grant(60_000), create, DeleteRange("a", previous=True)], 1):
            first, again = [await raft.write(command, session=SessionSerial(session, serial)) for _ in range(2)]
            assert (again.log_id, again.data) == (first.log_id, first.data)
        assert first.data.previous[0].version == len(await raft.lease_list()) == 1


async def test_a_watch_from_the_revision_of_a_range_has_exactly_the_later_changes() -> None:
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        await raft.kv_put("a/1", b"")
        async with raft.open_session():  # its entries never reach the machine
            found = await raft.kv_range(KeyRange.of_prefix("a/"))
            assert (found.count, found.revision) == (1, raft.metrics().value.applied_index)
        await raft.kv_if([Compare("a/1", "version", ">", 0)], [Put("b", b""), Range("a/1")])
        quiet = (await raft.kv_delete_range(KeyRange.of_prefix("b"))).revision
        raft._core.worker.changes.continue_after(quiet)  # as after a restart
        watch = await raft.resume_watch_range(KeyRange.of_prefix("a/"), found.revision + 1)
        await raft.kv_delete_range("a/1")
        assert await watch.take() == [KeyChange("a/1", quiet + 1, None, found.records[0])]
        with pytest.raises(Compacted):
            await raft.resume_watch_range("b/1", found.revision + 1)


async def test_invalid_arguments_are_refused_before_anything_is_written() -> None:
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        revision = (await raft.kv_put("a", b"1", ttl=60)).revision
        for ttl in (0, -1, 0.05, float("nan"), float("-inf"), "5", True):
            with pytest.raises(BadCommand, match="time to live"):
                await raft.kv_put("a", b"", ttl=ttl)
        with pytest.raises(BadCommand, match="not None"):
            await raft.kv_put("a", None, ttl=1)
        for mistake in (
            raft.lease_keep_alive("1"),
            raft.lease_status(2**63),
            raft.lease_list(limit=0),
            raft.kv_range(b"a"),
        ):
            with pytest.raises(BadRequest):
                await mistake
        assert (await raft.kv_range()).revision == revision


@pytest.mark.slow
async def test_leases_expire_while_there_is_no_space() -> None:
    async with memory_cluster(1, config=Config(max_state_bytes=300_000)) as cluster:
        raft = await cluster.leader()
        for number in range(40):
            with suppress(NoSpace):
                await raft.kv_put(f"k{number}", bytes(2 ** max(17 - number // 2, 0)), ttl=30)
            await asyncio.sleep(0.5)
        with pytest.raises(NoSpace):
            await raft.lease_grant(1)
        await asyncio.sleep(31)
        assert (await raft.kv_range()).count == 0


async def test_the_leader_refuses_leases_beyond_the_limit_and_everything_else_goes_on() -> None:
    async with memory_cluster(3, config=Config(max_leases=3)) as cluster:
        raft = await follower_of(cluster)
        async with raft.open_session() as session:
            once = SessionSerial(session.ref, 1, 0)
            first = (await raft.write(Grant(600_000), session=once)).data
            await raft.lease_grant(600)
            await raft.kv_put("a", b"", ttl=600)
            for write in (raft.lease_grant(1), raft.kv_put("b", b"", ttl=1)):
                with pytest.raises(NoSpace, match="max_leases, 3"):
                    await write
            assert (await raft.write(Grant(600_000), session=once)).data == first, "a retry gets its result"
        leader = await cluster.leader()
        results = await leader.write_many([PutRecord("b", b"", first.id), Grant(1000), Put("c", b"")])
        assert [isinstance(each, NoSpace) for each in results] == [False, True, False]

        await cluster.stop(leader.id)
        await asyncio.sleep(5)
        with pytest.raises(NoSpace):
            await raft.lease_grant(1)
        await raft.lease_revoke(first)
        await raft.lease_grant(1)


def test_timers_of_revoked_leases_are_dropped_in_steps() -> None:
    timers = LeaseTimers(0)
    for lease_id in range(1, 3 * STEP_LEASES + 1):
        timers.add(Lease(lease_id, 1000 * lease_id), 0)
        if lease_id % 1000 != 1:
            timers.remove(lease_id)
    assert [timers.collect_due(1001) for _ in range(4)] == [True, True, True, False]
    assert (list(timers.expiring), timers.seconds_to_next(1001), len(timers._order)) == ([1, 1001], 1000, 4)


class OfLevel2(KvStateMachine):
    """A third-party machine that was written for level 2."""

    new_in = KV_NEW_IN

    def apply(self, batch: Any) -> Any:
        return list(super().apply(batch))


async def test_a_machine_of_level_2_keeps_working_and_refuses_the_new_calls() -> None:
    async with memory_cluster(3, machine=OfLevel2) as cluster:
        raft = await follower_of(cluster)
        watch = raft.watch()
        await raft.kv_transaction([Put("a", b"1"), Put("b", b"2")])
        assert [(event.key, event.more) for event in await watch.take()] == [("a", True), ("b", False)]
        for write in (raft.kv_put("a", b"", ttl=1), raft.lease_grant(1), raft.kv_if([]), raft.kv_delete_range("a")):
            with pytest.raises(LevelTooLow, match="needs level 3") as raised:
                await write
            assert not raised.value.retryable
        for read in (raft.kv_range(), raft.lease_keep_alive(1), raft.lease_list()):
            with pytest.raises(CommandRejected, match="has no ranges or leases"):
                await read
        assert raft.machine.cluster_level == 2


async def test_the_id_of_a_lease_means_nothing_in_another_cluster() -> None:
    async with memory_cluster(1, seed=1) as old:
        mine = await old.raft("n1").lease_grant(60)
    async with memory_cluster(3, seed=2) as new:
        raft = await new.leader()
        for number in range(10):
            await raft.kv_put(f"key{number}", b"", ttl=60)
            await raft.lease_grant(60)
        for call in raft.lease_keep_alive, raft.lease_revoke:
            with pytest.raises(LeaseNotFound):
                await call(mine)
        leases = await raft.lease_list()
        assert len(leases) == 20
        assert all(2**51 < lease.id < 2**53 for lease in leases)

        raft.trigger().snapshot()
        await asyncio.sleep(1)
        for node_id in list(new.rafts):
            await new.restart(node_id)
        raft = await new.leader()
        assert await raft.lease_list() == leases
        assert 0 < (await raft.lease_grant(60)).id - leases[-1].id < 10


@pytest.mark.slow
async def test_leases_keep_their_ids_when_the_level_rises() -> None:
    class Level3(KvStateMachine):
        new_in = KV_LEVELS

    async with memory_cluster(1, machine=Level3) as cluster:
        old = await cluster.raft("n1").lease_grant(3600)
        assert old.id == cluster.log("n1")[-1].index
        await cluster.stop("n1")
        raft = await cluster.start("n1", machine=KvStateMachine)
        await cluster.eventually(lambda: raft.machine.cluster_level == 5, "level 5", timeout=120)
        new = await raft.lease_grant(3600)
        assert new.id > 2**51
        assert await raft.lease_list() == [old, new]
