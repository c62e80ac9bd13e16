"""Each condition that keeps a lease from ending early, or from being renewed after its end."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftkit_core import Config
from raftkit_core.errors import LeaseNotFound, Overloaded, RaftError, WaitTimeout
from raftkit_core.kv.lease_timers import LeaseTimers
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.requests.leadership import Leadership
from raftkit_core.services.leases import dating as lease_dating
from raftkit_core.system.commands import DateLeases
from raftkit_core.system.lease_dates import LeaseDates
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.keys import MAX_EXPIRED_LEASES, Lease, ListLeases, PutRecord

pytestmark = pytest.mark.virtual_time

CALM = Config(
    heartbeat_interval_ms=1000, leader_lease_ms=3000, election_timeout_min_ms=3000, election_timeout_max_ms=5000
)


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
    async with with_lease(1) as (_, leader, _):
        lease = (await leader.write(PutRecord("key", b"", ttl_ms=1000))).data.lease
        leader.machine.apply_seconds = 1.5
        write = asyncio.create_task(leader.kv_put("slow", b""))
        await asyncio.sleep(0.1)
        leader.machine.apply_seconds = 0
        await leader.lease_keep_alive(lease)
        await write


async def test_a_failed_keep_alive_still_shows_that_the_holder_lives():
    async with with_lease(2) as (_, leader, _):
        lease = (await leader.write(PutRecord("key", b"", ttl_ms=2000))).data.lease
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


def test_the_extra_minute_adds_up_for_each_lease_and_begins_anew_with_a_keep_alive():
    timers = LeaseTimers(0, grace=60)
    for lease_id, ttl in enumerate((120, 1000, 10), 1):
        timers.add(Lease(lease_id, ttl * 1000), 0)
    timers.restart_all(50, 49)
    assert [timers.deadline(each) for each in (1, 2, 3)] == [120, 1000, 60]
    timers.restart_all(100, 98)
    timers.restart_all(150, 138)
    assert timers.deadline(1) == 170, "it has used 40 s"
    timers.restart_all(2000, 148)
    assert [timers.deadline(each) for each in (1, 2)] == [2010, 2060]
    timers.renew(1, 2005)
    timers.restart_all(3000, 158)
    assert [timers.deadline(each) for each in (1, 2)] == [3060, 3050]


@pytest.mark.slow
@pytest.mark.raftkit_cluster(nodes=1)
async def test_a_key_expires_although_the_leader_stalls_again_and_again(raftkit_cluster):
    await raftkit_cluster.kv_put("k", b"", ttl=100)
    began = raftkit_cluster.now
    while await raftkit_cluster.kv_get("k") and raftkit_cluster.now < began + 300:
        raftkit_cluster.pause("n1")
        await asyncio.sleep(2)
        raftkit_cluster.resume("n1")
        await asyncio.sleep(10)
    assert 100 < raftkit_cluster.now - began < 190


def test_a_repeated_entry_changes_no_mark_and_lowers_no_renewal():
    dates = LeaseDates({})
    dates.apply(DateLeases("ours", mark=5, renewed=4, ahead_ms=100), 10)
    dates.changes.clear()
    dates.apply(DateLeases("ours", unused_marks=(7,)), 15)
    assert dates.changes == {}
    dates.apply(DateLeases("ours", mark=5, renewed=4), 20)
    assert (dates.marks, dates.renewals) == ({5: 10}, {4: 110})


async def test_a_keep_alive_ends_by_its_timeout_while_the_leases_are_loading(monkeypatch):
    async with with_lease(30) as (cluster, leader, lease):
        monkeypatch.setattr(SlowKeys, "page_seconds", 4)
        await leader.admin.transfer_leader()
        with pytest.raises(WaitTimeout, match="could not tell"):
            await (await cluster.leader()).lease_keep_alive(lease, timeout=1)


@asynccontextmanager
async def calm_leader(count=1):
    async with memory_cluster(count, config=CALM) as cluster:
        leader = await cluster.leader()
        yield leader, leader._core.worker.system.lease_dates


@pytest.mark.slow
@pytest.mark.parametrize(("has_dates", "seconds"), [(True, 60), (False, 100)])
async def test_nothing_expires_while_the_leader_is_not_confirmed(monkeypatch, has_dates, seconds):
    monkeypatch.setattr(lease_dating, "LEASE_DATES_LEVEL", 1 if has_dates else 99)
    async with calm_leader() as (leader, dates):
        lease = await leader.lease_grant(100)
        await leader.lease_keep_alive(lease)
        await asyncio.sleep(40)
        assert bool(dates.records()) == has_dates
        since = None
        monkeypatch.setattr(Leadership, "steady_since", lambda self: since)
        await asyncio.sleep(80)
        since = leader._core.clock.monotonic()
        assert (await leader.lease_status(lease)).remaining_ms == pytest.approx(seconds * 1000, abs=100)


@pytest.mark.slow
async def test_a_renewal_survives_a_second_change_of_leader():
    async with calm_leader(3) as (leader, _):
        lease = await leader.lease_grant(300)
        await asyncio.sleep(100)
        await leader.lease_keep_alive(lease)
        for _ in range(2):
            await leader.admin.transfer_leader()
            await asyncio.sleep(35)
        assert (await leader.lease_status(lease)).remaining_ms > 229_000


@pytest.mark.slow
async def test_other_leases_and_attached_keys_neither_delay_a_date_nor_keep_it():
    async with calm_leader() as (leader, dates):
        lease = await leader.lease_grant(1000)
        await leader.kv_put("key", b"", lease=lease)
        short = await leader.lease_grant(60)
        for _ in range(8):
            await leader.lease_revoke(await leader.lease_grant(1000))
            await asyncio.sleep(10)
        assert dates.marks
        assert isinstance(await outcome(leader.lease_status(short)), LeaseNotFound)
        await asyncio.sleep(30)
        assert len(dates.marks) == 1
        await leader.lease_revoke(lease)
        await asyncio.sleep(31)
        assert (dates.marks, leader.fatal) == ({}, None)


@pytest.mark.slow
async def test_a_date_that_was_refused_is_written_again(monkeypatch):
    def refuse(*arguments):
        raise Overloaded("not now")

    async with calm_leader() as (leader, dates):
        await leader.lease_grant(1000)
        with monkeypatch.context() as patch:
            patch.setattr(lease_dating, "system_payload", refuse)
            await asyncio.sleep(32)
        await asyncio.sleep(2)
        assert len(dates.marks) == 1
