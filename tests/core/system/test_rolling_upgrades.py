"""The state machine's code is upgraded node by node while all replicas stay equal."""

import asyncio
from typing import ClassVar

import msgspec
import pytest
from shop import Refund, Release1, Release2, Release3, Sell, SellTwice, Undeclared

from raftkit_core.config import Config
from raftkit_core.errors import BadCommand, LevelMismatch, LevelTooLow
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster, outcome
from raftkit_core.types.membership import RemoveNodes
from raftkit_core.types.operations import Write
from raftkit_core.types.session import SessionSerial

pytestmark = [pytest.mark.virtual_time, pytest.mark.usefixtures("founded_at_level_1")]


async def upgrade(cluster: MemoryCluster, node_id: str, machine: type, config: Config | None = None) -> Raft:
    await cluster.stop(node_id)
    return await cluster.start(node_id, machine=machine, config=config)


def level(raft: Raft) -> int:
    return raft.machine.cluster_level


async def risen(cluster: MemoryCluster, to: int = 2) -> None:
    await cluster.eventually(lambda: all(level(raft) == to for raft in cluster.rafts.values()), f"level {to}")


async def refusal(cluster: MemoryCluster, why: str) -> bool:
    """Whether the leader, once it has heard from all members, reports ``why`` as the reason that the feature version
    cannot rise."""
    await asyncio.sleep(2)
    error = await outcome((await cluster.leader()).client_write(Refund("a")))
    assert isinstance(error, LevelTooLow)
    assert f"Refund needs level 2 of shop/1, the cluster is at 1 ({why})" in error.message
    return True


async def states(cluster: MemoryCluster) -> list[dict[str, int]]:
    """The state of every node, once all nodes have applied the same entries."""
    last = max(raft.metrics().value.last_log_index or 0 for raft in cluster.rafts.values())
    await cluster.applied(last)
    digests = {(await raft.status(digest=True)).digest for raft in cluster.rafts.values()}
    assert len(digests) == 1
    return [raft.machine.sold for raft in cluster.rafts.values()]


@pytest.mark.slow
async def test_the_level_rises_with_the_last_node_and_only_then_allows_new_commands() -> None:
    async with memory_cluster(3, machine=Release1) as cluster:
        assert (await cluster.rafts["n1"].write(Sell("a", 1))).data == 1
        for node_id in ("n1", "n2"):
            newer = await upgrade(cluster, node_id, Release2)
            assert (await newer.write(SellTwice("a", 1))).data == (2 if node_id == "n1" else 3)
            with pytest.raises(LevelTooLow, match="Refund needs level 2 of shop/1, the cluster is at 1") as refused:
                await newer.write(Refund("a"))
            assert refused.value.outcome == "not_applied"
            assert "knows 1)" in refused.value.message, "members that said nothing are not named beside older ones"
            with pytest.raises(LevelTooLow, match="SellTwice needs level 2"):
                await newer.write(SellTwice("a", 1, times=3))
        assert await states(cluster) == 3 * [{"a": 3}]

        last = await upgrade(cluster, "n3", Release2)
        await risen(cluster)
        await cluster.eventually(
            lambda: all(
                [event.message for event in raft.events() if event.kind == "level"]
                == [f"{raft.id} sees that shop/1 has risen to level 2; older releases no longer start on this data"]
                for raft in cluster.rafts.values()
            ),
            "an event on each node",
        )

        assert (await last.write(SellTwice("a", 1, times=3))).data == 9
        assert await states(cluster) == 3 * [{"a": 9}]
        assert (await last.write(Refund("a"))).data == 0


async def test_a_command_from_another_import_of_the_same_module_needs_the_same_level() -> None:
    twin = msgspec.defstruct("SellTwice", [("item", str), ("count", int), ("times", int, 1)], tag="sell")
    async with memory_cluster(3, machine=Release1) as cluster:
        newer = await upgrade(cluster, "n1", Release2)
        assert (await newer.write(twin("a", 1))).data == 1
        with pytest.raises(LevelTooLow, match="SellTwice needs level 2"):
            await newer.write(twin("a", 1, times=3))


@pytest.mark.slow
async def test_writes_of_a_newer_client_through_older_nodes_give_equal_states() -> None:
    """A program with newer code encodes commands by itself; the leader may run either release."""
    more, newer = (
        Write(Release2.codec.encode_command(command)) for command in (SellTwice("a", 1, times=3), Refund("a"))
    )
    async with memory_cluster(3, machine=Release1) as cluster:
        await upgrade(cluster, "n3", Release2)
        old = await cluster.leader()
        assert old.id != "n3"
        assert (await old.call(more)).body == b"\x01", "older code ignores a field that it does not know"
        await asyncio.sleep(1)  # the leader has met the newer node
        refused = await outcome(old.call(newer))
        assert isinstance(refused, BadCommand)
        assert refused.hint == "a new command can be written when the upgrade has reached level 2: raftkit status"
        assert await states(cluster) == 3 * [{"a": 1}]

        new = cluster.rafts["n3"]
        await old.transfer_leader("n3")
        for operation in (more, newer):
            assert isinstance(await outcome(new.call(operation)), LevelTooLow)
        assert await states(cluster) == 3 * [{"a": 1}]


@pytest.mark.slow
async def test_after_a_raise_older_code_is_refused_and_newer_code_needs_no_older_entries() -> None:
    async with memory_cluster(3, machine=Release2) as cluster:
        await cluster.rafts["n1"].write(SellTwice("a", 1))
        await risen(cluster)
        await cluster.eventually(
            lambda: all((raft.metrics().value.purged or 0) for raft in cluster.rafts.values()), "the log to be purged"
        )
        await cluster.stop("n3")
        with pytest.raises(LevelMismatch, match="shop/1 is at level 2, this code knows up to 1"):
            await cluster.start("n3", machine=Release1)

        for node_id in ("n3", "n1", "n2"):
            if node_id in cluster.rafts:
                await cluster.stop(node_id)
            await cluster.start(node_id, machine=Release3)
        assert (await cluster.rafts["n3"].write(SellTwice("b", 1))).data == 2
        assert len({str(state) for state in await states(cluster)}) == 1


async def test_an_undeclared_change_stops_only_the_first_upgraded_node_and_is_named() -> None:
    async with memory_cluster(3, machine=Release1) as cluster:
        await cluster.rafts["n1"].write(Sell("a", 1))
        await cluster.eventually(lambda: all(disk.identity.levels for disk in cluster.disks.values()), "stored")
        newer = await upgrade(cluster, "n3", Undeclared)

        await cluster.eventually(lambda: newer.fatal is not None, "n3 to stop")

        assert isinstance(newer.fatal, LevelMismatch)
        assert "shop/1: command[sell].times is new in the code of n3" in newer.fatal.message
        assert newer.fatal.hint == "say so in the newer code: new_in = {2: [(SellTwice, 'times'), Refund]}"
        await cluster.stop("n3")
        assert (await cluster.rafts["n1"].write(Sell("a", 1))).data == 2
        await cluster.start("n3", machine=Release1)  # roll back to the older release
        assert await states(cluster) == 3 * [{"a": 2}]


@pytest.mark.slow
async def test_an_undeclared_change_on_all_nodes_at_once_works_but_prevents_a_rollback() -> None:
    async with memory_cluster(3, machine=Release1) as cluster:
        for machine in (Release1, Undeclared):
            for node_id in list(cluster.rafts):
                await cluster.stop(node_id)
            for node_id in ("n1", "n2", "n3"):
                await cluster.start(node_id, machine=machine)
            assert (await cluster.rafts["n2"].write(Sell("a", 1))).data
            await asyncio.sleep(1)  # each node records its code
        await cluster.stop("n3")
        with pytest.raises(LevelMismatch, match=r"command\[refund\] is gone"):
            await cluster.start("n3", machine=Release1)


@pytest.mark.slow
async def test_a_node_that_holds_the_levels_keeps_a_rollback_possible() -> None:
    async with memory_cluster(3, machine=Release1) as cluster:
        for node_id in ("n1", "n2", "n3"):
            await upgrade(cluster, node_id, Release2, Config(hold_levels=node_id == "n2"))
        assert await refusal(cluster, "n2 holds it")
        held = await outcome((await cluster.leader()).client_write(Refund("a")))
        assert held.hint == "remove hold_levels from the configuration of n2, then restart"
        for node_id in ("n1", "n2", "n3"):
            await upgrade(cluster, node_id, Release1)
        assert (await cluster.rafts["n1"].write(Sell("a", 1))).data == 1
        assert {disk.identity.format for disk in cluster.disks.values()} == {1}

        for node_id in ("n1", "n2", "n3"):
            await upgrade(cluster, node_id, Release2)
        await risen(cluster)
        assert {disk.identity.format for disk in cluster.disks.values()} == {2}


@pytest.mark.slow
async def test_the_level_does_not_rise_if_members_define_level_2_differently() -> None:
    class Branch(Undeclared):
        name = "shop/1"
        command_type = SellTwice
        new_in: ClassVar = {2: [(SellTwice, "times")]}

    async with memory_cluster(3, machine=Release1) as cluster:
        for node_id, machine in (("n1", Release2), ("n2", Branch), ("n3", Branch)):
            await upgrade(cluster, node_id, machine)
        leader = await cluster.leader()
        await leader.transfer_leader("n1") if leader.id != "n1" else None
        assert await refusal(cluster, "n2 knows another 2, n3 knows another 2")
        assert (await cluster.rafts["n3"].write(Sell("a", 1))).data == 1
        assert await states(cluster) == 3 * [{"a": 1}]


async def test_a_release_that_dropped_a_level_too_early_does_not_join() -> None:
    async with memory_cluster(3, machine=Release1) as cluster:
        await cluster.rafts["n1"].write(Sell("a", 1))
        await cluster.stop("n3")
        newer = await cluster.start("n3", machine=Release3)
        await cluster.eventually(lambda: newer.fatal is not None, "n3 to stop")
        assert isinstance(newer.fatal, LevelMismatch)
        assert "shop/1 is at level 1" in newer.fatal.message
        assert (await cluster.rafts["n1"].write(Sell("a", 1))).data == 2


async def test_a_new_cluster_begins_at_the_oldest_level_of_its_code() -> None:
    async with memory_cluster(3, machine=Release3) as cluster:
        assert (await cluster.rafts["n2"].write(SellTwice("a", 1, times=2))).data == 4
        assert {disk.identity.format for disk in cluster.disks.values()} == {2}


@pytest.mark.slow
async def test_a_learner_that_is_down_blocks_the_raise_until_it_returns_or_is_removed() -> None:
    async with memory_cluster(3, ["n4"], machine=Release1) as cluster:
        await cluster.kill("n4")
        for node_id in ("n1", "n2", "n3"):
            await upgrade(cluster, node_id, Release2)
        assert await refusal(cluster, "nothing heard from n4 yet")
        await (await cluster.leader()).change_membership(RemoveNodes(("n4",)))
        await risen(cluster)


async def test_a_member_that_joins_above_level_1_has_a_store_that_older_raftkit_refuses() -> None:
    async with memory_cluster(3, machine=Release2) as cluster:
        await risen(cluster)
        newcomer = await cluster.start("n4")
        await (await cluster.leader("n1", "n2", "n3")).add_learner("n4", cluster.address("n4"))
        await cluster.eventually(lambda: level(newcomer) == 2, "n4 to catch up")
        await cluster.eventually(lambda: cluster.disk("n4").identity.format == 2, "format 2")


@pytest.mark.slow
async def test_a_session_write_retried_by_newer_code_is_applied_once() -> None:
    async with memory_cluster(3, machine=Release1) as cluster:
        session = SessionSerial((await cluster.rafts["n1"].open_session()).ref, 1, 0)
        first = await cluster.rafts["n1"].write(Sell("a", 1), session=session)
        for node_id in ("n1", "n2", "n3"):
            newer = await upgrade(cluster, node_id, Release2)
            assert (await newer.write(SellTwice("a", 1), session=session)).log_id == first.log_id
        await risen(cluster)
        assert (await cluster.rafts["n1"].write(SellTwice("a", 1), session=session)).log_id == first.log_id
        assert await states(cluster) == 3 * [{"a": 1}]


@pytest.mark.slow
@pytest.mark.thorough
async def test_leaders_that_die_around_the_raise_leave_equal_states() -> None:
    for seed in range(12):
        async with memory_cluster(3, machine=Release1, seed=seed) as cluster:
            for node_id in ("n1", "n2", "n3"):
                await upgrade(cluster, node_id, Release2)
            for _ in range(3):
                await asyncio.sleep(0.01 * seed)
                for raft in list(cluster.rafts.values()):
                    await outcome(raft.write(SellTwice(raft.id, 1)))
                victim = next(
                    (raft.id for raft in cluster.rafts.values() if raft.metrics().value.state == "leader"), "n1"
                )
                await cluster.kill(victim)
                await cluster.start(victim, machine=Release2)
            await risen(cluster)
            assert len({str(state) for state in await states(cluster)}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("running", "wrong"), [(Release3, Release1), (Release1, Undeclared)])
async def test_an_empty_member_with_incompatible_code_does_not_stop_the_other_members(
    running: type, wrong: type
) -> None:
    async with memory_cluster(3, machine=running) as cluster:
        await cluster.eventually(lambda: all(disk.identity.levels for disk in cluster.disks.values()), "stored")
        members = dict(cluster.rafts["n1"].metrics().value.membership.membership.nodes)
        await cluster.stop("n3")
        del cluster.disks["n3"]
        empty = await cluster.start("n3", machine=wrong)

        assert isinstance(await outcome(empty.initialize(members)), LevelMismatch)

        await asyncio.sleep(5)
        assert [cluster.rafts[node_id].fatal for node_id in ("n1", "n2")] == [None, None]


@pytest.mark.slow
async def test_an_undeclared_change_does_not_stop_a_node_that_has_not_stored_its_levels_yet() -> None:
    """Such a node is either new, or has so far run a raftkit release without feature versions."""
    async with memory_cluster(3, machine=Release1) as cluster:
        await cluster.eventually(lambda: all(disk.identity.levels for disk in cluster.disks.values()), "stored")
        for node_id in ("n1", "n2", "n3"):
            await cluster.stop(node_id)
        cluster.disks["n1"].identity = msgspec.structs.replace(cluster.disks["n1"].identity, levels=None)
        right = await cluster.start("n1", machine=Release1)
        wrong = await cluster.start("n3", machine=Undeclared)
        await asyncio.sleep(5)
        assert right.fatal is None

        await cluster.start("n2", machine=Release1)
        await cluster.eventually(lambda: wrong.fatal is not None, "n3 to stop")
        await cluster.stop("n3")
        assert (await right.write(Sell("a", 1))).data == 1
