"""Which candidate wins an election, and which nodes must not start one."""

import asyncio

import pytest
from cluster_steps import ALL, both_modes, last_index, mode, others

from raftkit_core.errors import NotApplied
from raftkit_core.network.disturbances import DROP
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.entry import BLANK, Entry
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.virtual_time


def term_of(raft: Raft) -> int:
    return raft.metrics().value.current_term


@pytest.mark.slow
@pytest.mark.claim("openraft-elect-compare-last-log")
@both_modes
async def test_of_two_candidates_the_one_with_the_greater_last_log_id_wins(single: bool) -> None:
    async with memory_cluster(2, config=mode(single)) as cluster:
        await cluster.applied(1)
        for node_id in ("n1", "n2"):
            await cluster.stop(node_id)
        longer = len(cluster.log("n2"))
        for node_id, term, count in (("n1", 9, 1), ("n2", 8, 5)):
            disk = cluster.disk(node_id)
            disk.entries += [Entry(LogId(LeaderId(term, "n1"), longer + at), 0, BLANK, b"") for at in range(count)]
            disk.vote = Vote(LeaderId(9, "n1"))
        for node_id in ("n1", "n2"):
            await cluster.start(node_id)
        assert (await cluster.leader()).id == "n1", "the greater term wins over the longer log"


@pytest.mark.slow
@pytest.mark.claim("api-trigger", "openraft-elect-seize-leadership")
@both_modes
async def test_a_triggered_election_succeeds_once_heartbeats_have_stopped(single: bool) -> None:
    async with memory_cluster(3, config=mode(single, enable_elect=False)) as cluster:
        leader = await cluster.leader()
        for target in [*others(leader), leader.id]:
            await cluster.applied(leader.metrics().value.last_log_index or 0)
            term = term_of(leader)
            leader.runtime_config().heartbeat(False)
            await asyncio.sleep(0.8)
            cluster.raft(target).trigger().elect()
            await cluster.raft(target).wait(2).state(ServerState.LEADER)
            leader = await cluster.leader()
            assert (leader.id, term_of(leader) > term) == (target, True)


@pytest.mark.claim(
    "rule-while-node-withholds", "api-trigger", "openraft-elect-seize-leadership", "openraft-elect-leader-changes"
)
async def test_a_triggered_election_fails_while_the_leader_s_lease_runs() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        term = leader.metrics().value.current_term
        cluster.raft(others(leader)[0]).trigger().elect()
        leader.trigger().elect()
        await asyncio.sleep(2)
        assert (await cluster.leader()).id == leader.id
        assert leader.metrics().value.current_term == term


@pytest.mark.slow
@pytest.mark.claim("openraft-pre-vote-isolated")
async def test_an_isolated_follower_does_not_raise_its_term() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = others(leader)[0]
        term = leader.metrics().value.current_term
        cluster.hub.isolate(follower)
        await asyncio.sleep(10)
        assert cluster.raft(follower).metrics().value.current_term == term
        cluster.hub.heal()
        await asyncio.sleep(3)
        assert (await cluster.leader()).id == leader.id
        assert leader.metrics().value.current_term == term


@pytest.mark.slow
@pytest.mark.claim("openraft-one-way-isolation")
@both_modes
async def test_a_follower_whose_messages_are_lost_does_not_replace_the_leader(
    single: bool,
) -> None:
    async with memory_cluster(3, config=mode(single)) as cluster:
        leader = await cluster.leader()
        mute = others(leader)[0]
        term = term_of(leader)
        for node_id in ALL:
            cluster.hub.cut(mute, node_id)  # drops its responses too, so no node can keep a connection to it
        await asyncio.sleep(10)
        assert {term_of(cluster.raft(node_id)) for node_id in ALL} == {term}
        assert leader.metrics().value.state is ServerState.LEADER
        cluster.hub.heal()
        cluster.hub.pre_hook = lambda src, _dst, _kind, _message: DROP if src == mute else None
        await asyncio.sleep(10)  # now only its requests are dropped, so heartbeats reach it again
        assert cluster.raft(mute).metrics().value.state is ServerState.FOLLOWER
        assert {term_of(cluster.raft(node_id)) for node_id in ALL} == {term}
        assert (await cluster.leader()).id == leader.id


@pytest.mark.slow
@pytest.mark.claim("openraft-elect-with-new-config")
@both_modes
async def test_conflicting_entries_of_a_deposed_leader_are_overwritten(single: bool) -> None:
    async with memory_cluster(3, config=mode(single)) as cluster:
        leader = await cluster.leader()
        cluster.hub.isolate(leader.id)
        lost = [leader.client_write_ff(Put(f"lost{number}", b"v"), timeout=60) for number in range(100)]
        new_leader = await cluster.leader(*others(leader))
        for number in range(20):
            await new_leader.client_write(Put(f"kept{number}", b"v"))
        cluster.hub.heal()
        await new_leader.client_write(Put("end", b"v"))
        await cluster.applied(last_index(new_leader))
        assert cluster.log(leader.id) == cluster.log(new_leader.id)
        told = await asyncio.gather(*(outcome(write) for write in lost))
        assert {type(error) for error in told[:20]} == {NotApplied}


async def test_a_new_leader_serves_after_each_of_three_crashes() -> None:
    async with memory_cluster(3) as cluster:
        for _ in range(3):
            leader = await cluster.leader()
            await cluster.kill(leader.id)
            started = asyncio.get_running_loop().time()
            new_leader = await cluster.leader()
            await new_leader.write(Put("a", b"1"))
            assert asyncio.get_running_loop().time() - started < 4.5
            await cluster.start(leader.id)
            await cluster.leader()
