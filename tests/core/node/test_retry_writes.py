"""With ``retry_writes``, a node hides a failover from its program, and each write takes effect once."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from functools import partial

import pytest
from class_forms import both_forms
from cluster_steps import ALL, others
from restoring import saved

from raftkit_core import Node, Raft, Replicated, command, open_raft, query
from raftkit_core.errors import (
    BadCommand,
    ConditionFailed,
    ConfigError,
    ForwardToLeader,
    OutcomeUnknown,
    Overloaded,
    QuorumNotEnough,
    Stopped,
)
from raftkit_core.network.disturbances import DROP
from raftkit_core.sessions.state import Limits
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.keys import Increment
from raftkit_core.types.kv import Put
from raftkit_core.types.operations import CloseSession
from raftkit_core.types.vote import LeaderId


class Till(Replicated, name="till/1", run_on="all"):
    sold: int

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

    @query
    def total(self) -> int:
        return self.sold


@asynccontextmanager
async def retrying(voters=3, *, retry_writes=True, **options):
    """Gives the cluster, its leader and its last other node."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Raft, "start", partial(Raft.start, retry_writes=retry_writes))
        async with memory_cluster(voters, **options) as cluster:
            leader = await cluster.leader()
            yield cluster, leader, cluster.raft(others(leader)[-1]) if voters > 1 else leader


async def under_a_crash(cluster, leader, *calls):
    """The leader is killed when the followers have the entries, but before it knows that."""
    cluster.hub.latency = 0.01
    outcomes = asyncio.gather(*map(outcome, calls))
    await asyncio.sleep(0.025)
    cluster.hub.isolate(leader.id)
    await cluster.kill(leader.id)
    return await outcomes


def sessions_of(raft):
    return len(Inside(raft).sessions)


@pytest.mark.virtual_time
@both_forms(Till)
@pytest.mark.parametrize("retry_writes", [True, False])
@pytest.mark.slow
async def test_only_the_option_lets_commands_survive_their_leader(kind, retry_writes):
    async with retrying(machine=kind, retry_writes=retry_writes) as (cluster, leader, follower):
        till = kind(follower)
        await till.sell()
        outcomes = await under_a_crash(cluster, leader, *(till.sell() for _ in range(8)))
        assert await till.total() == 9
        if retry_writes:
            assert outcomes == list(range(2, 10))
        else:
            assert {(type(each), "retry_writes=True" in each.hint) for each in outcomes} == {(OutcomeUnknown, True)}


@pytest.mark.virtual_time
async def test_all_writes_of_keys_survive_their_leader():
    async with retrying() as (cluster, leader, raft):
        await raft.kv_put("old", b"1")
        count, written, many, (put,), deleted, lease = await under_a_crash(
            cluster,
            leader,
            raft.kv_increment("a"),
            raft.write(Increment("b")),
            raft.write_many([Increment("c")] * 3),
            raft.kv_transaction([Put("d", b"", if_revision=0)]),
            raft.kv_delete_range("old", previous=True),
            raft.lease_grant(60),
        )
        assert (count, written.data.value, [each.data.value for each in many]) == (1, 1, [1, 2, 3])
        assert (put.previous_revision, deleted.previous[0].value, await raft.lease_list()) == (0, b"1", [lease])


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_condition", [False, True])
async def test_client_write_goes_on_at_the_next_leader_unless_it_has_a_condition(has_condition):
    async with retrying() as (cluster, leader, follower):
        with pytest.raises(ForwardToLeader):
            await follower.client_write(Increment("n"))
        with pytest.raises(ConditionFailed):
            await leader.client_write(Increment("n"), condition=WriteCondition(leader_id=LeaderId(99, "n9")))
        own = (await leader.client_write(Increment("n"))).log_id.leader_id
        cluster.hub.isolate(leader.id)
        asyncio.get_running_loop().call_later(3, cluster.hub.heal)
        condition = WriteCondition(leader_id=own) if has_condition else None
        told = await outcome(leader.client_write(Increment("n"), condition=condition, timeout=20))
        assert getattr(told, "outcome", "applied") == ("not_applied" if has_condition else "applied")
        assert (await follower.kv_get("n")).value == (b"1" if has_condition else b"2")


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.thorough(unless="True")
async def test_write_many_keeps_its_order_beyond_the_window_of_a_session(at_leader):
    async with retrying() as (_, leader, follower):
        done = await (leader if at_leader else follower).write_many([*[Increment("n")] * 1100, "no command"])
        assert type(done.pop()) is BadCommand
        assert [each.data.value for each in done] == list(range(1, 1101))


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_write_many_sends_nothing_after_its_timeout():
    async with retrying() as (cluster, leader, follower):
        await follower.kv_put("warm", b"")
        cluster.hub.post_hook = lambda _src, _dst, kind: DROP if kind == "forward" else None
        done = await follower.write_many([Increment("n")] * 600, timeout=1)
        assert {type(each) for each in done} == {OutcomeUnknown, Overloaded}
        assert int((await leader.kv_get("n")).value) == sum(type(each) is OutcomeUnknown for each in done)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("opened", ["before the backup", "after it"])
async def test_writes_go_on_after_a_restore(tmp_path, opened):
    async with retrying() as (cluster, leader, follower):
        await (follower if opened == "before the backup" else leader).kv_increment("n")
        file = await saved(cluster, tmp_path)
        assert [await follower.kv_increment("n") for _ in range(3)] == [2, 3, 4]
        await leader.admin.restore(file)
        for raft, counts in (follower, [2, 3, 4]), (leader, [5, 6, 7]):
            assert await asyncio.gather(*(raft.kv_increment("n", timeout=30) for _ in range(3))) == counts


@pytest.mark.virtual_time
async def test_a_session_that_has_ended_unnoticed_is_replaced():
    """As after a suspension of the machine, in which its clock has stood still."""
    async with retrying() as (_, leader, follower):
        await follower.kv_increment("n")
        await leader.call(CloseSession(follower._retried._session.ref))
        assert (await follower.kv_increment("n"), sessions_of(leader)) == (2, 1)


@pytest.mark.virtual_time
async def test_a_node_has_a_session_only_while_it_writes():
    async with retrying(1) as (_, raft, _):
        assert sessions_of(raft) == 0
        await asyncio.gather(*(raft.kv_increment("n") for _ in range(5)))
        assert sessions_of(raft) == 1
        await asyncio.sleep(12)
        assert sessions_of(raft) == 0
        assert (await raft.kv_increment("n"), sessions_of(raft)) == (6, 1)
        assert len(raft._retried._sessions) == 1


@pytest.mark.virtual_time
async def test_a_lost_response_opens_no_second_session():
    async with retrying() as (cluster, leader, follower):
        verdicts = iter([DROP])
        cluster.hub.post_hook = lambda _src, _dst, kind: next(verdicts, None) if kind == "forward" else None
        assert (await follower.kv_increment("n"), sessions_of(leader)) == (1, 1)


@pytest.mark.virtual_time
@pytest.mark.parametrize("at_leader", [True, False])
async def test_a_node_that_stops_finishes_its_writes_and_closes_its_session(at_leader):
    async with retrying() as (cluster, leader, follower):
        raft = leader if at_leader else follower
        await raft.kv_increment("n")
        cluster.hub.latency = 0.01
        writes = asyncio.gather(*(raft.kv_increment("n") for _ in range(3)))
        await asyncio.sleep(0.001)
        await cluster.stop(raft.id)
        assert (await writes, sessions_of(await cluster.leader())) == ([2, 3, 4], 0)
        with pytest.raises(Stopped):
            await raft.kv_increment("n")


@pytest.mark.virtual_time
async def test_a_node_without_a_quorum_says_so_and_still_stops_quickly():
    async with retrying() as (cluster, leader, follower):
        await follower.kv_increment("n")
        for node_id in others(follower):
            await cluster.kill(node_id)
        now = asyncio.get_running_loop().time
        began = now()
        await cluster.stop(follower.id)
        assert now() - began < 1

        restarted = await cluster.start(follower.id)
        hasty, patient = await asyncio.gather(*(outcome(restarted.kv_increment("n", timeout=each)) for each in (1, 3)))
        assert {(type(each), each.outcome) for each in (hasty, patient)} == {(QuorumNotEnough, "not_applied")}
        await cluster.start(leader.id)
        assert await restarted.kv_increment("n", timeout=20) == 2


@pytest.mark.virtual_time
async def test_a_node_without_a_cluster_says_how_to_make_one(tmp_path):
    async with open_raft("n1", storage="memory:", network="memory:alone", data_dir=tmp_path, retry_writes=True) as raft:
        errors = await asyncio.gather(*(outcome(raft.kv_put("k", b"", timeout=each)) for each in (3, 1)))
        assert {(type(each), "initialize()" in each.hint) for each in errors} == {(ForwardToLeader, True)}


@pytest.mark.virtual_time
async def test_a_write_that_waits_for_its_session_ends_with_its_node():
    async with retrying() as (cluster, _, follower):
        cluster.hub.isolate(follower.id)
        writing = asyncio.ensure_future(outcome(follower.kv_increment("n", timeout=60)))
        await asyncio.sleep(2)
        await cluster.stop(follower.id)
        error = await asyncio.wait_for(writing, 1)
        assert (type(error), error.outcome) == (Stopped, "not_applied")


@pytest.mark.virtual_time
@pytest.mark.parametrize("limits", [Limits(sessions=0), Limits(total_results=0)])
async def test_writes_go_on_while_the_session_table_is_full(limits, caplog):
    async with retrying(1) as (_, raft, _):
        Inside(raft).sessions.limits = limits
        assert [await raft.kv_increment("n") for _ in range(3)] == [1, 2, 3]
    assert caplog.text.count("writes are not retried") == 1


@pytest.mark.slow
@pytest.mark.thorough
def test_a_blocking_node_survives_its_leader(tmp_path):
    async def crash_after_the_next_forwarded_write(raft):
        def crash(_result):
            raft.fail(Stopped("killed"))
            raise OutcomeUnknown("the response is lost")

        raft._writes._encoded_result = crash

    members = dict(zip(ALL, map(Node, free_urls(3)), strict=True))
    options = {"storage": "memory:", "state_machine": Till, "initial_cluster": members, "retry_writes": True}
    with ExitStack() as stack:
        nodes = {}
        for each, node in members.items():
            nodes[each] = open_raft(each, network=node.peer, data_dir=tmp_path / each, **options).result()
            stack.callback(nodes[each].shutdown)
        assert Till(nodes["n2"], timeout=60).sell().result() == 1
        leader = nodes.pop(nodes["n2"].status().leader)
        leader.run(crash_after_the_next_forwarded_write)
        follower = next(iter(nodes.values()))
        assert [Till(follower, timeout=60).sell().result() for _ in range(2)] == [2, 3]
        assert follower.status().leader != leader.id


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("line", "given", "retries"),
    [("", None, False), ("retry_writes = true", None, True), ("retry_writes = true", False, False), ("", True, True)],
)
async def test_the_argument_wins_over_the_file(tmp_path, line, given, retries):
    (file := tmp_path / "raftkit.toml").write_text(f'[node]\nid = "n1"\ndata_dir = "data"\n{line}')
    async with open_raft(config_file=file, storage="memory:", network="memory:retries", retry_writes=given) as raft:
        await raft.initialize(["n1"])
        await raft.kv_put("k", b"")
        assert sessions_of(raft) == retries


async def test_the_option_is_a_plain_switch(tmp_path):
    with pytest.raises(ConfigError, match="retry_writes must be True or False"):
        await open_raft("n1", network="memory:retries", data_dir=tmp_path, retry_writes="false")
    (file := tmp_path / "raftkit.toml").write_text('[node]\nid = "n1"\nretry_writes = "no"')
    with pytest.raises(ConfigError, match="retry_writes"):
        await open_raft(config_file=file)
    assert list(tmp_path.iterdir()) == [file]
