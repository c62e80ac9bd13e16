"""When locks and watches of an embedded node end: transfers, evictions, outages, shutdowns."""

import asyncio

import msgspec
import pytest

from raftkit_core.errors import (
    BadRequest,
    ConfigError,
    LockHeld,
    LockLost,
    NotFound,
    QuorumNotEnough,
    RaftError,
    SessionEvicted,
    WaitTimeout,
)
from raftkit_core.network.interface import PeerIdentity
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.system.machine import SystemMachine
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.operations import KeepSession, OpenSession
from raftkit_http import Client
from raftkit_http.peer.accept import CONTROL_FRAME_BYTES

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def now():
    return asyncio.get_running_loop().time()


async def roles(cluster):
    leader = await cluster.leader()
    return leader, *(raft for raft in cluster.rafts.values() if raft is not leader)


@pytest.mark.parametrize(("change", "seconds"), [("transfer", 15), ("kill", 26)])
async def test_only_a_leadership_transfer_passes_on_the_remaining_session_ttl(change, seconds):
    async with memory_cluster(3) as cluster:
        leader, other, _ = await roles(cluster)
        await (await leader.lock("job").acquire()).session.abandon()
        began = now()
        await asyncio.sleep(10)
        await (leader.transfer_leader() if change == "transfer" else cluster.kill(leader.id))
        async with other.lock("job"):
            assert now() - began == pytest.approx(seconds, abs=1)


async def test_a_renewal_after_a_failed_transfer_voids_the_times_of_its_late_request():
    async with memory_cluster(3) as cluster:
        leader, other, _ = await roles(cluster)
        session = (await leader.call(OpenSession(15_000))).session
        await asyncio.sleep(10)
        late = []
        cluster.hub.pre_hook = lambda src, dst, kind, message: (
            late.append(message) or "drop" if kind == "transfer_leader" else None
        )
        with pytest.raises(RaftError):
            await leader.transfer_leader(other.id)
        await leader.call(KeepSession(session))
        await asyncio.sleep(0.2)
        assert late[0].sessions_left_ms[session.id] < 5100
        await other._service.transfer_leader(late[0], PeerIdentity(leader.id, leader.store_id))
        await asyncio.sleep(14)
        assert (other.current_leader(), NodeAccess(other).session_count) == (other.id, 1)


async def test_a_transfer_request_with_many_sessions_fits_its_frame_and_includes_the_longest_idle_session():
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        silent = (await leader.call(OpenSession(86_400_000))).session
        await asyncio.sleep(1)
        await asyncio.gather(*(leader.call(OpenSession(86_400_000)) for _ in range(600)))
        await asyncio.sleep(0.1)
        sent = {}
        cluster.hub.pre_hook = lambda src, dst, kind, message: sent.update({kind: message})
        await leader.transfer_leader()
        times = sent["transfer_leader"].sessions_left_ms
        assert silent.id in times
        assert (
            len(msgspec.msgpack.encode({2**52 + key: left for key, left in times.items()})) < CONTROL_FRAME_BYTES - 512
        )


async def test_an_eviction_frees_the_lock_only_after_the_lease_and_survives_a_restart():
    async with memory_cluster(3) as cluster:
        leader, holder, other = await roles(cluster)
        lock = holder.lock("job")
        held = await lock.acquire()
        promised = now() + held.seconds_left
        assert await other.evict_session(held.session.id) == 15
        await cluster.stop(leader.id)
        await cluster.start(leader.id)
        with pytest.raises(SessionEvicted):
            await other.call(KeepSession(held.session.ref))
        system, copy = other._core.worker.system, SystemMachine()
        copy.restore(system.encode())
        assert copy.sessions.details(held.session.id).is_evicted
        assert copy.records() == system.records()
        async with other.lock("job"):
            assert promised < now() < promised + 2
        with pytest.raises(LockLost, match="was evicted"):
            await lock.release()
        with pytest.raises(NotFound):
            await other.evict_session(held.session.id)
        with pytest.raises(BadRequest):
            await other.evict_session("17")


async def test_the_age_of_a_lock_counts_from_its_grant_across_elections():
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        async with leader.lock("a"):
            await asyncio.sleep(20)
            await leader.transfer_leader()
            async with leader.lock("b"):
                await asyncio.sleep(5)
                lines = (await leader.list_places()).lines
        assert [round(line.holders[0].age_ms / 1000) for line in lines] == [25, 5]


async def test_a_session_that_an_outage_left_behind_is_closed_once_its_work_has_ended():
    async with memory_cluster(3) as cluster:
        raft = await cluster.leader()
        lock = raft.lock("job")
        for is_working in (False, True):
            await lock.acquire()
            cluster.hub.partition({"n1"}, {"n2"}, {"n3"})
            await asyncio.sleep(15)
            if not is_working:
                with pytest.raises(LockLost):
                    await lock.release()
            await asyncio.sleep(8)
            cluster.hub.heal()
            await asyncio.sleep(6)
            assert (await raft.list_places()).held == NodeAccess(raft).session_count == is_working
        with pytest.raises(LockLost):
            await lock.release()


async def test_a_waiter_without_a_quorum_waits_for_its_whole_timeout():
    async with memory_cluster(3) as cluster:
        cluster.hub.isolate("n2")
        began = now()
        with pytest.raises(RaftError):
            await cluster.raft("n2").lock("job").acquire(timeout=22)
        assert now() - began == pytest.approx(22, abs=0.5)


async def test_a_shutdown_lets_the_lock_of_unfinished_work_expire_and_ends_registrations():
    async with memory_cluster(3) as cluster:
        leader, holder, _ = await roles(cluster)
        held = await asyncio.create_task(holder.lock("job").acquire())
        async with holder.register("web", b""):
            await cluster.stop(holder.id)
            assert not held.is_valid
            assert [line.name for line in (await leader.list_places()).lines] == ["lock/job"]
        async with leader.lock("job", wait=15):
            pass


async def test_several_tasks_can_acquire_and_release_through_one_lock_object():
    async with memory_cluster(1) as cluster:
        lock = (await cluster.leader()).lock("job")
        assert await lock.release() is False
        first = await lock.acquire()
        with pytest.raises(LockHeld):
            await lock.acquire()
        assert await asyncio.create_task(lock.acquire(blocking=False)) is None
        with pytest.raises(WaitTimeout):
            await asyncio.create_task(lock.acquire(timeout=1))
        with pytest.raises(BadRequest):
            await lock.acquire(5)
        second = asyncio.create_task(lock.acquire())
        await asyncio.sleep(1)
        assert await lock.release() is True
        assert (await second).token > first.token
        assert await lock.release() is True


@pytest.mark.parametrize("ttl", [0, 0.5, 86_401, float("nan"), "15", True, None])
async def test_a_bad_time_to_live_is_refused(ttl):
    with pytest.raises(ConfigError, match="1 to 86400 seconds"):
        Client(["127.0.0.1:1"], lock_ttl=ttl)


async def test_watches_of_a_node_that_is_cut_off_raise_and_can_continue():
    async with memory_cluster(3) as cluster, asyncio.timeout(30):
        leader, follower, _ = await roles(cluster)
        _, changes = await follower.list_and_watch()
        answers = follower.watch_query(Get("k"))
        await anext(answers)
        await asyncio.sleep(0.2)
        cluster.hub.isolate(follower.id)
        await leader.write(Put("k", b"v"))
        for watch in changes, answers:
            with pytest.raises(QuorumNotEnough, match="has heard no leader"):
                await anext(watch)
        cluster.hub.heal()
        await asyncio.sleep(3)
        assert (await anext(changes)).value == (await anext(answers)).value == b"v"
