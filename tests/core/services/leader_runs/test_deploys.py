"""Deploys that add to the stored types, and the switch of an existing class to commands that run on the leader."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import make_dataclass
from typing import Any

import pytest
from tills import Till, call, everywhere, followers, in_flight, install, last_index, lead, running

from raftkit_core import Config, Replicated, command, query
from raftkit_core.errors import LevelMismatch, NotApplied, Overloaded, RaftError, SerialReused
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.schema import encode_call
from raftkit_core.services.classes.leader_runs.runner import LeaderRuns
from raftkit_core.system.commands import RaiseLevel
from raftkit_core.system.machine import system_payload
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.operations import PrepareEdit
from raftkit_core.types.session import SessionSerial

pytestmark = pytest.mark.virtual_time


class Noting(Till):
    notes: list[str]

    @command
    def sell(self) -> str:
        self.count += 1
        self.notes.append("sold")
        return "new"


class Tagging(Till):
    tags: list[str]


def recorded(raft):
    return any("notes" in path for path in raft._core.worker.system.stored_types)


def stopped(cluster):
    return {node_id: type(raft.fatal) for node_id, raft in cluster.rafts.items() if raft.fatal}


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_leader_with_additions_hands_over_until_the_last_old_voter_stops():
    async with running() as (cluster, _):
        for node_id in ("n1", "n2"):
            new = await install(cluster, node_id, Noting)
            await lead(cluster, node_id)
            assert await Till(new).sell() != "new"
            assert (await cluster.leader()).id != node_id
        await install(cluster, "n2", Till)  # nothing is recorded, so it can go back
        new = await install(cluster, "n2", Noting)
        assert not recorded(new)
        await install(cluster, "n3", Noting)
        assert await Till(new).sell() == "new"
        assert (await everywhere(cluster, "sold"), stopped(cluster)) == (3, {})
        await asyncio.sleep(3)
        assert not any(raft._services.member.alarms for raft in cluster.rafts.values())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["entry", "snapshot"])
async def test_a_node_that_lacks_a_recorded_type_stops_before_it_reads_the_data(way):
    async with running(config=Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)) as (cluster, _):
        await lead(cluster, "n1")
        await cluster.stop("n3")
        await Till(cluster.raft("n1")).issue()  # n3 will meet the new types in the midst of a batch
        for node_id in ("n2", "n1"):
            await install(cluster, node_id, Noting)
        leader = await cluster.leader()
        assert await Till(leader).sell() == "new"
        if way == "snapshot":
            leader.trigger().snapshot()
            await asyncio.sleep(1)
        old = await cluster.start("n3")
        await asyncio.sleep(2)
        assert stopped(cluster) == {"n3": LevelMismatch}
        assert "notes" in old.fatal.message
        assert "may only grow" in old.fatal.hint
        await install(cluster, "n3", Noting)
        assert await everywhere(cluster, "sold") == 1


@pytest.mark.slow
async def test_writes_that_wait_for_a_deploy_or_an_edit_are_no_overload(caplog):
    async with running() as (cluster, _):
        for node_id in list(cluster.rafts):
            await cluster.stop(node_id)
        nodes = [await cluster.start(node_id, machine=Noting) for node_id in ("n1", "n2")]
        leader = await cluster.leader()
        waited = await outcome(leader.client_write(call("sell"), timeout=0.3))
        await Till(leader, timeout=60).sell()
        await cluster.start("n3", machine=Noting)
        await (leader := await cluster.leader()).call(PrepareEdit())
        paused = await outcome(leader.client_write(call("sell")))
        await asyncio.sleep(3)
        assert (waited.reason, paused.reason) == ("deploy", "edit")
        assert [raft._core.queues.writes.refused for raft in nodes] == [0, 0]
        assert "overloaded" not in caplog.text


def parcels(*added):
    parcel = make_dataclass("Parcel", [("size", int), *added])

    class Parcels(Till):
        __annotations__ = {"by_size": dict[int, parcel], "queued": deque[parcel]}

        @command
        def send(self) -> None:
            self.by_size[1] = parcel(1)
            self.queued.append(parcel(1))

        @query
        def untyped(self) -> Any:
            return [self.by_size[1], self.queued, self.by_size]

    return Parcels


@pytest.mark.slow
async def test_untyped_results_have_a_field_that_was_added_after_the_record_was_stored():
    old, new = parcels(), parcels(("note", str, "none"))
    async with running(machine=old) as (cluster, _):
        await lead(cluster, "n1")
        follower = await install(cluster, "n2", new)
        await old(follower).send()
        one, queued, by_size = await new(follower).untyped()
        assert [one, *queued, *by_size.values()] == [{"size": 1, "note": "none"}] * 3
        await install(cluster, "n3", new)
        await asyncio.sleep(3)
        assert len({each.machine.digest() for each in cluster.rafts.values()}) == 1


@pytest.mark.slow
@pytest.mark.thorough
async def test_an_old_voter_that_answers_but_cannot_lead_does_not_block_the_deploy():
    async with running() as (cluster, _):
        await lead(cluster, "n1")
        cluster.hub.pre_hook = lambda src, dst, kind, message: "drop" if src == "n3" and "vote" in kind else None
        for node_id in ("n2", "n1"):
            await install(cluster, node_id, Noting)
        assert await Till(cluster.raft("n1"), timeout=15).sell() == "new"
        await asyncio.sleep(1)
        assert stopped(cluster) == {"n3": LevelMismatch}


@pytest.mark.slow
@pytest.mark.thorough
async def test_types_are_never_recorded_at_the_cost_of_the_quorum():
    async with running() as (cluster, _):
        new = await install(cluster, "n1", Noting)
        cluster.hub.pre_hook = lambda src, dst, kind, message: "drop" if "transfer" in kind and src == "n1" else None
        await lead(cluster, "n1")
        assert isinstance(await outcome(Till(new, timeout=8).sell()), Exception)
        assert not recorded(new)
        cluster.hub.pre_hook = None
        assert await Till(new).sell() != "new"
        assert not stopped(cluster)


@pytest.mark.slow
async def test_of_different_additions_those_of_a_quorum_are_recorded():
    async with running() as (cluster, _):
        for node_id, release in (("n1", Noting), ("n2", Tagging), ("n3", Noting)):
            await install(cluster, node_id, release)
        await lead(cluster, "n2")
        assert await Till(cluster.raft("n1")).sell() == "new"
        await asyncio.sleep(0.3)
        assert stopped(cluster) == {"n2": LevelMismatch}


@pytest.mark.slow
@pytest.mark.thorough
async def test_autopilot_replaces_all_voters_by_nodes_with_additions():
    async with running() as (cluster, leader):
        policy = AutopilotPolicy(voters=3, stable_after_ms=500, replace_after_ms=2000, admit=("n*",))
        await leader.set_autopilot(policy)
        sold = 0
        for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
            seeds = [cluster.address(node_id).peer for node_id in cluster.rafts]
            raft = await cluster.start(new, machine=Noting, join=seeds)
            await cluster.eventually(lambda: new in raft.metrics().value.membership.membership.nodes, "the join")  # noqa: B023
            await cluster.stop(old)
            await cluster.eventually(lambda: raft.metrics().value.membership.membership.is_voter(new), "the vote")  # noqa: B023
            await Till(raft).sell()
            sold += 1
            assert not stopped(cluster)
        assert await Till(raft).sell() == "new"
        assert await everywhere(cluster, "sold") == sold + 1


@pytest.mark.slow
async def test_a_prepared_edit_may_remove_an_attribute_that_holds_nothing():
    async with running(machine=Tagging) as (cluster, leader):
        await Till(leader).sell()
        await leader.call(PrepareEdit())
        with pytest.raises(Overloaded, match="paused"):
            await leader.client_write(call("sell"))
        await leader.call(PrepareEdit(cancel=True))
        await Till(leader).sell()
        await leader.call(PrepareEdit())
        for node_id in list(cluster.rafts):
            await cluster.stop(node_id)
        for node_id in ("n1", "n2", "n3"):
            await cluster.start(node_id, machine=Noting)
        assert await Till(await cluster.leader()).sell() == "new"
        assert (await everywhere(cluster, "sold"), stopped(cluster)) == (3, {})


@pytest.mark.parametrize("is_clean", [True, False])
async def test_a_lone_node_may_lose_an_empty_attribute_only_after_a_clean_stop(is_clean):
    async with running(1, machine=Tagging) as (cluster, leader):
        await Till(leader).sell()
        await (cluster.stop if is_clean else cluster.kill)("n1")
        started = await outcome(cluster.start("n1", machine=Till))
        if is_clean:
            await Till(started).sell()
        else:
            assert isinstance(started, LevelMismatch) or isinstance(started.fatal, LevelMismatch)


# --- switching an existing class --------------------------------------------------------------------------------------


def counter(step=1, run_on="all", **options):
    class Counter(Replicated, name="counter/1", run_on=run_on, **options):
        total: int = 0

        @command
        def add(self, amount: int = 1) -> int:
            self.total += amount * step
            return self.total

        @command
        def add_later(self) -> None:
            self.after(seconds=6).add(1000)

        @query
        def value(self) -> int:
            return self.total

    return Counter


SWITCH = {"run_on": "leader", "since": 2, "new_in": {2: []}}
Old, Switched, Edited = counter(), counter(**SWITCH), counter(2, **SWITCH)


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_cluster_switches_node_by_node_and_keeps_its_data_timers_and_sessions():
    async with running(machine=Old) as (cluster, leader):
        session = await leader.open_session(ttl=60)
        once = SessionSerial(session.ref, 1, 0)
        first = await leader.write(call("add", of=Old), session=once)
        await Old(leader).add_later()
        for node_id in ("n1", "n2", "n3"):
            await Old(await install(cluster, node_id, Switched)).add()
        leader = await cluster.leader()
        assert leader.machine.runs_on_leader
        assert (await leader.write(call("add", of=Switched), session=once)).data == first.data
        await asyncio.sleep(6)
        await install(cluster, leader.id, Edited)
        assert await Old(await lead(cluster, leader.id)).add() == 1006
        assert await everywhere(cluster, "value", of=Old) == 1006


@pytest.mark.parametrize("forms", [((1,), ()), ((), (1,))], ids=["older form first", "older form last"])
async def test_a_retry_is_recognised_if_one_attempt_was_encoded_before_the_switch(forms):
    """Before the switch, a node adds the defaults to a call. Such a call may reach the leader afterwards."""
    async with running(machine=Switched) as (cluster, leader), leader.open_session() as session:
        once = SessionSerial(session.ref, 1, 0)
        for arguments in forms:
            assert (await leader.write(call("add", *arguments, of=Switched), session=once)).data == 1
        with pytest.raises(SerialReused):
            await leader.write(call("add", 2, of=Switched), session=once)
        assert await everywhere(cluster, "value", of=Old) == 1


async def test_a_retry_is_recognised_if_a_new_leader_appends_it_before_it_has_applied_the_switch(monkeypatch):
    async with running(machine=Switched) as (cluster, leader), leader.open_session() as session:
        once = SessionSerial(session.ref, 1, 0)
        await leader.write(call("add", of=Switched), session=once)
        monkeypatch.setattr(LeaderRuns, "is_on", False)
        assert (await leader.write(call("add", 1, of=Switched), session=once)).data == 1
        assert b"counter/1" in cluster.log(leader.id)[last_index(leader)].payload


class Widened(Switched, name="counter/1", **SWITCH):
    @command
    def add(self, amount: int = 50, bonus: int = 7) -> int:
        self.total += amount + bonus
        return self.total


@pytest.mark.slow
@pytest.mark.parametrize("way", ["call", "session", "encoded"])
async def test_a_node_without_state_learns_of_the_switch_before_it_encodes_a_call(way):
    async with running(machine=Switched) as (cluster, leader):
        session = await leader.open_session(ttl=60)
        new = await cluster.start("n4", machine=Widened)
        command = call("add", of=Widened)
        if way == "encoded":
            command = NodeAccess(new).decode_command(encode_call(command))
        with pytest.raises(RaftError) as refused:
            await new.write(command, timeout=1)
        assert refused.value.outcome == "not_applied"
        once = SessionSerial(session.ref, 1, 0) if way == "session" else None
        writing = asyncio.ensure_future(new.write(command, session=once))
        await asyncio.sleep(0.1)
        await leader.add_learner("n4", cluster.address("n4"))
        assert (await writing).data == 1


@pytest.mark.slow
@pytest.mark.parametrize("in_session", [False, True])
async def test_a_call_behind_the_rise_is_not_applied(in_session):
    async with running(machine=Old) as (cluster, _):
        for node_id in ("n1", "n2", "n3"):
            await install(cluster, node_id, Switched, config=Config(hold_levels=True))
        leader = await cluster.leader()
        session = await leader.open_session()
        rise = await in_flight(cluster, leader, leader._core.propose(system_payload(RaiseLevel("counter/1", 2)), 1))
        before = last_index(leader)
        behind = await in_flight(cluster, leader, outcome(Switched(session if in_session else leader).add()))
        await rise
        assert b"counter/1" in cluster.log(followers(cluster, leader)[0].id)[before + 1].payload
        assert await behind == 1 if in_session else isinstance(await behind, NotApplied)
        assert await everywhere(cluster, "value", of=Old) == in_session


@pytest.mark.usefixtures("founded_at_level_1")
async def test_a_cluster_at_an_old_system_level_raises_that_first():
    async with running(machine=Switched) as (_, leader):
        await asyncio.sleep(1)
        assert await Old(leader).add() == 1
        system = leader._core.worker.system
        assert 0 < system.raised_at("system/1") < system.raised_at("counter/1") < system.last_effect


@pytest.mark.parametrize(
    ("before", "after", "hint"),
    [(Old, counter(run_on="leader"), "since=2"), (counter(run_on="leader"), Old, "write run_on='leader'")],
)
async def test_run_on_cannot_be_added_or_removed_without_a_level(before, after, hint):
    async with running(1, machine=before) as (cluster, leader):
        await before(leader).add()
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch) as refused:
            await cluster.start("n1", machine=after)
        assert hint in refused.value.hint
        assert await before(await cluster.start("n1")).value() == 1


@pytest.mark.parametrize(("one", "other"), [(Switched, Widened), (Old, counter(run_on="leader"))])
async def test_founders_with_different_releases_are_told_to_use_one(one, other):
    async with memory_cluster(0) as cluster:
        nodes = [await cluster.start("n1", machine=one), await cluster.start("n2", machine=other)]
        for raft in nodes:
            with pytest.raises(LevelMismatch) as refused:
                await raft.initialize(cluster.members("n1", "n2"))
            assert "one release" in refused.value.hint
