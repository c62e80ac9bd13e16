"""Each condition that keeps a lease from ending early, or from being renewed after its end."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftkit_core.errors import LeaseNotFound, RaftError
from raftkit_core.kv.lease_timers import LeaseTimers
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.system.commands import DateLeases
from raftkit_core.system.lease_dates import LeaseDates
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.keys import MAX_EXPIRED_LEASES, Lease, ListLeases

pytestmark = pytest.mark.virtual_time


class SlowKeys(KvStateMachine):
    """A page of leases arrives ``page_seconds`` after it was read."""

    new_in = KvStateMachine.new_in
    page_seconds = 0
    apply_seconds = 0

    async def apply(self, batch):
        await asyncio.sleep(self.apply_seconds)
        return super().apply(batch)

    def query(self, query):
        found = super().query(query)
        return self._late(found) if isinstance(query, ListLeases) else found

    async def _late(self, found):
        return await asyncio.sleep(self.page_seconds, found if isinstance(found, list | tuple) else await found)


@asynccontextmanager
async def with_lease(ttl):
    async with memory_cluster(3, machine=SlowKeys) as cluster:
        leader = await cluster.leader()
        yield cluster, leader, await leader.lease_grant(ttl)


async def test_a_lease_whose_expiry_is_on_its_way_is_not_renewed():
    async with with_lease(1) as (cluster, leader, lease):
        await asyncio.sleep(0.9)
        cluster.hub.latency = 0.1  # the read index is older than the expiry, and confirmed before that is committed
        await asyncio.sleep(0.12)
        with pytest.raises(LeaseNotFound):
            await leader.lease_keep_alive(lease)


async def test_a_lease_does_not_expire_while_its_keep_alive_waits():
    async with with_lease(1) as (_, leader, lease):
        leader.machine.apply_seconds = 1.5
        write = asyncio.create_task(leader.kv_put("slow", b""))
        await asyncio.sleep(0.1)
        leader.machine.apply_seconds = 0
        await leader.lease_keep_alive(lease)
        await write


async def test_a_failed_keep_alive_still_shows_that_the_holder_lives():
    async with with_lease(2) as (_, leader, lease):
        await asyncio.sleep(1)
        leader.machine.apply_seconds = 0.5
        write = asyncio.create_task(leader.kv_put("slow", b""))
        await asyncio.sleep(0.1)
        assert isinstance(await outcome(leader.lease_keep_alive(lease, timeout=0.1)), RaftError)
        await write
        assert (await leader.lease_status(lease)).remaining_ms > 1500


async def test_a_leader_that_is_loading_neither_denies_a_lease_nor_revives_one(monkeypatch):
    async with with_lease(30) as (_, leader, living):
        revoked = await leader.lease_grant(30)
        monkeypatch.setattr(SlowKeys, "page_seconds", 0.5)
        await leader.admin.transfer_leader()
        await asyncio.sleep(0.1)
        await leader.lease_revoke(revoked)
        await leader.lease_keep_alive(living)
        with pytest.raises(LeaseNotFound):
            await leader.lease_keep_alive(revoked)


async def test_a_leader_without_a_quorum_proposes_no_expiry():
    async with with_lease(1) as (cluster, leader, lease):
        for raft in cluster.rafts.values():
            raft._core.enable_ticks(False)  # it stays the leader, and hears from nobody
        await asyncio.sleep(3)
        for raft in cluster.rafts.values():
            raft._core.enable_elections(False)
            raft._core.enable_ticks(True)
        leader._core.enable_elections(True)
        assert (await leader.lease_status(lease)).remaining_ms > 800


def test_a_timer_is_not_set_back_and_one_entry_expires_a_bounded_number():
    timers = LeaseTimers(0, grace=1)
    timers.add(Lease(1, 10_000), 5)
    timers.add(Lease(1, 10_000), 0)
    assert timers.deadline(1) == 15
    for lease_id in range(2, MAX_EXPIRED_LEASES + 9):
        timers.add(Lease(lease_id, 1000), 0)
    while timers.collect_due(2):
        pass
    assert len(timers.expiring) == MAX_EXPIRED_LEASES


def test_the_full_time_that_a_lease_got_stays_when_the_level_rises():
    timers = LeaseTimers(0)
    timers.add(Lease(1, 300_000), 0)
    timers.restart_all(200)
    timers.grace = 60
    timers.restart_all(250)
    assert timers.deadline(1) == 500


def test_a_repeated_entry_changes_no_mark_and_lowers_no_renewal():
    dates = LeaseDates({})
    dates.apply(DateLeases("ours", mark=5, renewed=4, ahead_ms=100), 10)
    dates.changes.clear()
    dates.apply(DateLeases("ours", unused_marks=(7,)), 15)
    assert dates.changes == {}
    dates.apply(DateLeases("ours", mark=5, renewed=4), 20)
    assert (dates.marks, dates.renewals) == ({5: 10}, {4: 110})
