"""A keep-alive passes the entries that its leader has not applied, unless one of them ends what it renews."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftkit_core import Config
from raftkit_core.errors import LeaseNotFound, RaftError, SessionEvicted, SessionExpired
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.requests.keep_alives import UnappliedEnds
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.runtime import log_writer
from raftkit_core.system.commands import EvictSession
from raftkit_core.system.machine import system_payload
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.keys import PutRecord, Revoke
from raftkit_core.types.kv import Put
from raftkit_core.types.messages import TransferLeaderRequest
from raftkit_core.types.operations import CloseSession, KeepLease, KeepSession, OpenSession

pytestmark = pytest.mark.virtual_time


class PausedKeys(KvStateMachine):
    new_in = KvStateMachine.new_in

    def __init__(self):
        super().__init__()
        self.goes_on = asyncio.Event()
        self.goes_on.set()

    async def apply(self, batch):
        await self.goes_on.wait()
        return super().apply(batch)


@asynccontextmanager
async def with_session(ttl=10):
    async with memory_cluster(3, machine=PausedKeys, config=Config(storage_stall_timeout_ms=60_000)) as cluster:
        leader = await cluster.leader()
        follower = next(each for each in cluster.rafts.values() if each is not leader)
        yield cluster, leader, follower, (await leader.call(OpenSession(ttl * 1000))).session


@asynccontextmanager
async def backlog(node, *calls):
    """Within the block, ``node`` applies neither 600 writes nor what the ``calls`` commit after them."""
    node.machine.goes_on.clear()
    tasks = []
    for call in (node.write_many([Put("row", b"")] * 600, timeout=30), *calls):
        tasks.append(asyncio.create_task(outcome(call)))
        await asyncio.sleep(0.1)
    try:
        yield
    finally:
        node.machine.goes_on.set()
        await asyncio.wait(tasks)


@pytest.mark.parametrize("is_cached", [True, False])
async def test_keep_alives_pass_a_backlog_that_ends_others(monkeypatch, is_cached):
    if not is_cached:
        monkeypatch.setattr(log_writer, "TAIL_BYTES", 0)
        monkeypatch.setattr(log_writer, "TRIM_ABOVE_BYTES", 0)
    async with with_session() as (_, leader, follower, session):
        other = (await leader.call(OpenSession(10_000))).session
        lease, revoked = await leader.lease_grant(10), await leader.lease_grant(10)
        async with backlog(leader, leader.call(CloseSession(other)), leader.lease_revoke(revoked)):
            assert (await follower.call(KeepSession(session), timeout=0.5)).ttl_ms == 10_000
            assert (await follower.lease_keep_alive(lease, timeout=0.5)).remaining_ms == 10_000


@pytest.mark.parametrize("end", ["close", "evict", "revoke", "delete"])
async def test_no_keep_alive_passes_an_end_that_a_follower_may_have_shown(end):
    async with with_session() as (_, leader, _, session):
        lease = (await leader.lease_grant(10)).id
        own = (await leader.write(PutRecord("key", b"", ttl_ms=10_000))).data.lease
        call, keep, error = {
            "close": (lambda: leader.call(CloseSession(session)), KeepSession(session), SessionExpired),
            "evict": (
                lambda: leader._core.propose(system_payload(EvictSession(session.id)), 5),
                KeepSession(session),
                SessionEvicted,
            ),
            "revoke": (lambda: leader.write(Revoke(lease)), KeepLease(lease), LeaseNotFound),
            "delete": (lambda: leader.kv_delete("key"), KeepLease(own), LeaseNotFound),
        }[end]
        async with backlog(leader):
            ending = asyncio.ensure_future(call())
            await asyncio.sleep(0.1)
            kept = asyncio.create_task(outcome(leader.call(keep)))
            await asyncio.sleep(0.5)
        await ending
        assert type(await kept) is error


async def test_the_keys_of_a_lease_include_those_in_the_backlog():
    async with with_session() as (_, leader, _, _):
        lease = await leader.lease_grant(10)
        async with backlog(leader, leader.kv_put("key", b"", lease=lease)):
            status = asyncio.create_task(leader.lease_status(lease, keys=True))
            await asyncio.sleep(0.5)
        assert list((await status).keys) == ["key"]


async def test_a_leader_that_is_cut_off_behind_a_backlog_confirms_nothing():
    async with with_session() as (cluster, leader, _, session), backlog(leader):
        cluster.hub.isolate(leader.id)
        await asyncio.sleep(leader.config.leader_lease_ms / 1000)
        assert isinstance(await outcome(leader.call(KeepSession(session), timeout=1)), RaftError)


async def test_a_new_leader_behind_a_backlog_renews_a_session_unless_its_predecessor_has_expired_it():
    async with with_session() as (_, leader, follower, session):
        expired = (await leader.call(OpenSession(1000))).session
        await asyncio.sleep(0.2)
        async with backlog(follower):
            await asyncio.sleep(1.2)
            opened = (await leader.call(OpenSession(10_000))).session
            await leader.admin.transfer_leader(follower.id)
            await follower.call(KeepSession(session), timeout=0.5)
            kept = asyncio.gather(*(outcome(follower.call(KeepSession(each))) for each in (expired, opened)))
            await asyncio.sleep(0.5)
        assert [isinstance(each, SessionExpired) for each in await kept] == [True, False]


async def test_a_late_copy_of_the_transfer_does_not_undo_a_renewal(monkeypatch):
    copies = []

    def transfer_leader(*arguments, original=PeerService.transfer_leader):
        copies.append(lambda: original(*arguments))
        return original(*arguments)

    monkeypatch.setattr(PeerService, "transfer_leader", transfer_leader)
    async with with_session(ttl=4) as (_, leader, follower, session):
        await asyncio.sleep(3)
        async with backlog(follower):
            await leader.admin.transfer_leader(follower.id)
            await follower.call(KeepSession(session))
            await copies[0]()
        await asyncio.sleep(3.5)
        assert NodeAccess(follower).session_count == 1


async def test_a_failed_transfer_does_not_hold_up_keep_alives_until_the_backlog_is_applied():
    async with with_session() as (_, leader, _, session), backlog(leader):
        core = leader._core
        request = TransferLeaderRequest(core.engine.vote, core.engine.state.last_log_id)
        core.sessions.pass_on(core.engine.period, request, core.clock.monotonic())
        await leader.call(KeepSession(session), timeout=2)
        assert core.engine.state.committed > request.last_log_id


@pytest.mark.slow
async def test_nothing_passes_entries_that_are_not_committed():
    async with with_session() as (cluster, leader, _, session):
        cluster.hub.isolate(leader.id)
        async with backlog(leader):
            state = leader._core.engine.state
            ends = UnappliedEnds(leader._core, "system/1", lambda body: ())
            assert [await ends.spare(session.id, each.index) for each in (state.committed, state.last_log_id)] == [
                True,
                False,
            ]
