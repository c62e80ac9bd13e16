"""While a node's state machine hangs, nothing that is kept alive expires, and clients are sent to other nodes."""

import asyncio
from contextlib import suppress

import pytest
from session_checks import opened, sessions_of

from raftkit_core.errors import QuorumNotEnough, RaftError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.runtime.leader_contact import can_fail_over
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.keys import KV_LEVELS_4
from raftkit_core.types.operations import KeepSession

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Hanging(KvStateMachine):
    new_in = KV_LEVELS_4
    seconds = 0

    async def apply(self, batch):
        seconds, self.seconds = self.seconds, 0
        await asyncio.sleep(seconds)
        return super().apply(batch)


@pytest.mark.parametrize("timeout", [0.2, 30], ids=["many short keep-alives", "one that waits"])
@pytest.mark.parametrize("hangs_alone", [False, True])
@pytest.mark.thorough(unless="True-many short keep-alives")
async def test_leases_and_sessions_outlast_the_leaders_hanging_state_machine(timeout: float, hangs_alone: bool) -> None:
    async with memory_cluster(3, machine=Hanging) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        kept, abandoned = await follower.lease_grant(1), await follower.lease_grant(1)
        session = await opened(follower, ttl_ms=1000)

        async def keep(call) -> None:
            while not writing.done():
                with suppress(RaftError):
                    await call()
                await asyncio.sleep(0.3)

        for raft in [leader] if hangs_alone else cluster.rafts.values():
            raft.machine.seconds = 12
        writing = asyncio.create_task(leader.kv_put("other", b"", timeout=30))
        await asyncio.sleep(0.1)
        await asyncio.gather(
            keep(lambda: follower.lease_keep_alive(kept, timeout=timeout)),
            keep(lambda: follower.call(KeepSession(session), timeout=timeout)),
            writing,
        )
        assert [lease.id for lease in await follower.lease_list()] == [kept.id] != [abandoned.id]
        assert session.id in sessions_of(follower)
        assert leader.is_leader != hangs_alone
        await asyncio.sleep(1.5)
        assert await follower.lease_list() == []
        assert session.id not in sessions_of(follower)


async def test_a_client_that_can_fail_over_is_told_that_a_watch_would_be_silent() -> None:
    async with memory_cluster(3, machine=Hanging) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        can_fail_over.set(True)
        changes = follower.watch()
        assert await changes.take(timeout=10) == []
        follower.machine.seconds = 10
        await leader.kv_put("a", b"")
        with pytest.raises(QuorumNotEnough, match="or its state machine"):
            await changes.take(timeout=4)
        await asyncio.sleep(10)
        assert (await anext(changes)).key == "a"
