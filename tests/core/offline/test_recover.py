"""Recovery from a lost quorum: the survivor with the newest log starts alone under a new cluster id, and the old nodes
are refused."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from raftkit_core.config import Config
from raftkit_core.errors import Compacted, IdentityError, NeedsRejoin, StorageError, WaitTimeout
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.node.parts import open_identity
from raftkit_core.offline.machine import Standing, standing_of
from raftkit_core.offline.recover import (
    RECOVERY,
    Candidate,
    apply_recovery,
    choose_survivor,
    look,
    plan_recovery,
    retire_for,
)
from raftkit_core.offline.store import open_store, write_log
from raftkit_core.runtime.index_jump import index_after_jump
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.storage.read_back import CheckedHandle
from raftkit_core.system.machine import TOKENS_APART
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster
from raftkit_core.types.entry import Entry, decode_membership
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Membership, Node, StoredMembership
from raftkit_core.types.vote import LeaderId, Vote

SOME_HEX = "ab" * 16
THREE = Membership.of([("n1", "n2", "n3")], {f"n{n}": Node(f"memory:n{n}", store_id=str(n) * 32) for n in (1, 2, 3)})


def candidate(node: str, term: int, index: int, *, cluster_id: str = "c" * 32, retired: str = "") -> Candidate:
    last = LogId(LeaderId(term, "n1"), index)
    return Candidate(
        node_id=node,
        location=node,
        store_id=node.removeprefix("n") * 32,
        cluster_id=cluster_id,
        retired=retired,
        vote=Vote(LeaderId(term, "n1"), True),
        last_log_id=last,
        committed=LogId(LeaderId(term, "n1"), index - 2),
        membership=StoredMembership(LogId(LeaderId(0, ""), 0), THREE),
        time_ms=70,
    )


# --- the plan -------------------------------------------------------------------------------------------------------


def test_the_survivor_has_the_newest_log_by_leader_then_by_index() -> None:
    assert choose_survivor([candidate("n1", 2, 9), candidate("n2", 3, 5), candidate("n3", 3, 4)]).node_id == "n2"


def test_retired_stores_and_stores_of_two_clusters_are_not_recovered_from() -> None:
    with pytest.raises(IdentityError, match="different clusters"):
        choose_survivor([candidate("n1", 2, 9), candidate("n2", 2, 9, cluster_id="d" * 32)])
    with pytest.raises(IdentityError, match="no recovery is possible"):
        choose_survivor([candidate("n1", 2, 9, retired="migrated to redis://x")])
    assert choose_survivor([candidate("n1", 3, 9, retired="gone"), candidate("n2", 2, 1)]).node_id == "n2"


def test_a_recovery_that_goes_on_retires_no_store_of_another_cluster() -> None:
    begun = candidate("n1", 2, 9, cluster_id="e" * 32, retired=RECOVERY + "c" * 32)
    assert plan_recovery([begun, candidate("n2", 2, 8)], random_hex=SOME_HEX).survivor == "n1"
    with pytest.raises(IdentityError, match="different clusters"):
        plan_recovery([begun, candidate("n2", 2, 8, cluster_id="d" * 32)], random_hex=SOME_HEX)


def test_the_plan_says_what_is_kept_and_what_may_be_lost() -> None:
    plan = plan_recovery([candidate("n2", 3, 9)], random_hex=SOME_HEX)
    assert (plan.survivor, plan.missing_voters, plan.had_quorum) == ("n2", ("n1", "n3"), False)
    assert plan.kept_uncommitted == 2
    assert plan.entry.log_id == LogId(LeaderId(4, "n2"), 10)
    assert plan.entry.time_ms == 70
    assert plan.vote == Vote(LeaderId(4, "n2"))
    assert decode_membership(plan.entry.payload) == plan.membership
    former = {"n1": Node("memory:n1"), "n3": Node("memory:n3")}
    assert plan.membership == Membership.of([("n2",)], {**former, "n2": Node("memory:n2", store_id="2" * 32)})
    assert plan.old_cluster_id == "c" * 32
    assert plan_recovery([candidate("n1", 2, 9), candidate("n2", 3, 9)], random_hex=SOME_HEX).had_quorum


def test_an_interrupted_recovery_resumes_with_the_same_old_cluster_id() -> None:
    begun = candidate("n2", 3, 9, cluster_id="d" * 32, retired="not finished: the recovery of cluster " + "c" * 32)
    gone = candidate("n3", 3, 9, retired="its cluster was recovered from n2")
    plan = plan_recovery([gone, begun], random_hex=SOME_HEX)
    assert (plan.survivor, plan.old_cluster_id, plan.missing_voters) == ("n2", "c" * 32, ("n1",))


def test_the_new_cluster_id_is_a_digest_of_the_recovery_and_never_the_same_twice() -> None:
    first = plan_recovery([candidate("n2", 3, 9)], random_hex=SOME_HEX).new_cluster_id
    assert first == plan_recovery([candidate("n2", 3, 9)], random_hex=SOME_HEX).new_cluster_id
    assert first != plan_recovery([candidate("n2", 3, 9)], random_hex="cd" * 16).new_cluster_id
    assert len(first) == 32
    assert first != "c" * 32


def test_a_restored_store_does_not_count_towards_the_old_majority() -> None:
    """A restored store may lack entries that its node had acknowledged, so it cannot prove that no data is lost."""
    copy = msgspec.structs.replace(candidate("n2", 3, 5), store_id="e" * 32)
    plan = plan_recovery([candidate("n1", 3, 9), copy], random_hex=SOME_HEX)
    assert (plan.had_quorum, plan.missing_voters) == (False, ("n2", "n3"))


# --- the store ------------------------------------------------------------------------------------------------------


async def recover(stores: Any, log: Any) -> None:
    async with open_store(log, stores.snapshots(), stores.context()) as store:
        found = await look(store, await standing_of(store, KvStateMachine(), stores.context()))
        await apply_recovery(store, plan_recovery([found], random_hex=SOME_HEX))


@pytest.mark.slow
async def test_a_recovery_crashing_at_any_write_leaves_the_old_store_or_an_unstartable_one_and_can_resume(
    stores: Any, tmp_path: Path, mortal: Callable[..., Any], killed: type[Exception]
) -> None:
    """The survivor must never be the only voter while it still has the old cluster id."""
    machine, config = KvStateMachine(), Config(cluster="demo")
    finished = False
    for writes in range(8):
        folder = tmp_path / str(writes)
        folder.mkdir()
        here = type(stores)(folder)
        made = await here.make(committed=4)
        try:
            await recover(here, mortal(here.log("sqlite:raft.db"), writes))
            finished = True
        except killed:
            log = here.log("sqlite:raft.db")
            try:
                identity = await open_identity(
                    CheckedHandle(log, here.context()), here.context(), config, machine, Random(1)
                )
                assert identity.cluster_id == "c" * 32
                assert (await log.read_state()).last_log_id == made[-1].log_id
            except NeedsRejoin:
                pass
            finally:
                await log.close()
            await recover(here, here.log("sqlite:raft.db"))
        log = here.log("sqlite:raft.db")
        identity = await open_identity(CheckedHandle(log, here.context()), here.context(), config, machine, Random(1))
        state = await log.read_state()
        entries = await log.read(0, 99, 1 << 20)
        await log.close()
        assert identity.cluster_id not in (None, "c" * 32)
        assert state.committed == state.last_log_id
        memberships = [decode_membership(entry.payload) for entry in entries if entry.kind == 2]
        assert memberships[-1].voter_ids == ("n1",)
        if finished:
            break
    assert finished


async def test_a_store_that_changed_since_planning_is_left_untouched(stores: Any) -> None:
    """A supervisor may have started the node while the backup was written."""
    made = await stores.make()
    async with open_store(stores.log("sqlite:raft.db"), stores.snapshots(), stores.context()) as store:
        found = await look(store, await standing_of(store, KvStateMachine(), stores.context()))
        plan = plan_recovery([found], random_hex=SOME_HEX)
        later = LogId(LeaderId(9, "n2"), made[-1].index + 1)
        await write_log(
            store.log, LogBatch(vote=Vote(later.leader_id, True), entries=[Entry(later, made[-1].time_ms, 0, b"")])
        )
        with pytest.raises(StorageError, match="has changed") as raised:
            await apply_recovery(store, plan)
        assert "run raftkit recover again" in raised.value.hint
        assert (store.identity.cluster_id, store.identity.retired) == ("c" * 32, "")


async def test_a_snapshot_ahead_of_the_log_counts_as_the_last_log_id(stores: Any) -> None:
    made = await stores.make(committed=3)
    ahead = LogId(LeaderId(5, "n3"), 40)
    await stores.publish(ahead)
    async with open_store(stores.log("sqlite:raft.db"), stores.snapshots(), stores.context()) as store:
        found = await look(store, await standing_of(store, KvStateMachine(), stores.context()))
        assert found.last_log_id == ahead != made[-1].log_id
        plan = plan_recovery([found], random_hex=SOME_HEX)
        assert plan.entry.log_id == LogId(LeaderId(6, "n1"), 41)
        await apply_recovery(store, plan)
        assert (await store.log.read_state()).last_log_id == plan.entry.log_id
        assert (await store.log.read_state()).last_purged == ahead


async def test_recovery_takes_the_membership_from_the_machine_if_the_log_is_purged(stores: Any) -> None:
    await stores.make(purged=6)
    async with open_store(stores.log("sqlite:raft.db"), stores.snapshots(), stores.context()) as store:
        found = await look(store, Standing(None, StoredMembership(LogId(LeaderId(0, ""), 0), THREE)))
        assert plan_recovery([found], random_hex=SOME_HEX).missing_voters == ("n2", "n3")


# --- the cluster ----------------------------------------------------------------------------------------------------


async def recover_disk(cluster: MemoryCluster, *node_ids: str) -> str:
    """Run the offline recovery on the memory disks of stopped nodes. Returns the survivor's node id."""
    from raftkit_core.types.adapter import AdapterContext

    async def each(node_id: str, work: Callable[[Any, Any], Any]) -> Any:
        disk = cluster.disk(node_id)
        context = AdapterContext(node_id, clock=cluster.clock)
        async with open_store(MemoryLogStorage(disk), MemorySnapshotStorage(disk), context) as store:
            return await work(store, context)

    async def seen(store: Any, context: Any) -> Candidate:
        return await look(store, await standing_of(store, KvStateMachine(), context))

    plan = plan_recovery([await each(node_id, seen) for node_id in node_ids], random_hex=SOME_HEX)
    for node_id in node_ids:
        do = apply_recovery if node_id == plan.survivor else retire_for
        await each(node_id, lambda store, _, do=do: do(store, plan))
    return plan.survivor


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_survivor_leads_alone_the_dead_half_is_refused_and_wiped_nodes_rejoin() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        index = (await leader.write(Put("kept", b"1"))).log_id.index
        await cluster.applied(index)
        old_cluster = leader.cluster_id
        for node_id in ("n1", "n2", "n3"):
            await cluster.kill(node_id)
        assert await recover_disk(cluster, "n1") == "n1"

        survivor = await cluster.start("n1")
        await cluster.leader("n1")
        assert survivor.cluster_id not in (None, old_cluster)
        assert (await survivor.read(Get("kept"))).value == b"1"
        await survivor.write(Put("new", b"2"))

        # Starts on its old store: it has no majority alone, and n1 now belongs to another cluster.
        ghost = await cluster.start("n2")
        with pytest.raises(IdentityError):
            await survivor.add_learner("n2", cluster.address("n2"))
        await asyncio.sleep(20)
        assert ghost.metrics().value.current_leader is None
        assert survivor.metrics().value.current_leader == "n1"
        await cluster.kill("n2")

        for node_id in ("n2", "n3"):
            cluster.wipe(node_id)
            await cluster.start(node_id)
            await survivor.add_learner(node_id, cluster.address(node_id))
        await survivor.change_membership({"n1", "n2", "n3"})
        index = (await survivor.write(Put("after", b"3"))).log_id.index
        await cluster.applied(index)
        assert {raft.cluster_id for raft in cluster.rafts.values()} == {survivor.cluster_id}


@pytest.mark.virtual_time
async def test_other_stores_given_to_the_recovery_are_retired() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await cluster.kill(next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id))
        await leader.write(Put("k", b"v"))
        rest = sorted(cluster.rafts)
        for node_id in rest:
            await cluster.kill(node_id)
        survivor = await recover_disk(cluster, *rest)
        [other] = [node_id for node_id in rest if node_id != survivor]
        with pytest.raises(NeedsRejoin, match=f"recovered from {survivor}"):
            await cluster.start(other)
        await cluster.start(survivor)
        assert (await (await cluster.leader(survivor)).read(Get("k"))).value == b"v"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_fencing_tokens_go_on_above_those_of_the_old_cluster() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        async with leader.lock("report") as held:
            former = held.token
        async with leader.leadership() as term:
            assert abs(term.token - former) < 100
        for node_id in ("n1", "n2", "n3"):
            await cluster.kill(node_id)
        survivor = await recover_disk(cluster, "n1", "n2", "n3")
        await cluster.start(survivor)
        leader = await cluster.leader(survivor)
        async with leader.leadership() as term:
            assert term.token >= former + TOKENS_APART
        async with leader.lock("report") as held:
            assert held.token >= former + TOKENS_APART


async def recovered_without_its_last_writes(cluster: MemoryCluster, before_the_end: Callable[[Any], Any]) -> Any:
    """Recover from a follower that missed what ``before_the_end`` did at the leader; returns the new leader."""
    leader = await cluster.leader()
    await cluster.applied((await leader.write(Put("balance", b"0"))).log_id.index)
    survivor = next(node_id for node_id in cluster.rafts if node_id != leader.id)
    await cluster.kill(survivor)
    await before_the_end(leader)
    for node_id in list(cluster.rafts):
        await cluster.kill(node_id)
    await recover_disk(cluster, survivor)
    await cluster.start(survivor)
    return await cluster.leader(survivor)


@pytest.mark.virtual_time
async def test_no_revision_of_the_old_cluster_is_used_again_and_old_watches_end() -> None:
    lost = []

    async def write(leader: Any) -> None:
        lost.extend([(await leader.write(Put("balance", b"lost"))).data.revision for _ in range(20)])

    async with memory_cluster(3) as cluster:
        leader = await recovered_without_its_last_writes(cluster, write)
        assert (await leader.read(Get("balance"))).value == b"0"
        revisions = [(await leader.write(Put("balance", b"new"))).data.revision for _ in range(30)]
        assert max(lost) < min(revisions) < 2**52
        with pytest.raises(Compacted):
            await leader.resume_watch("", lost[-1] + 1)
        await cluster.restart(leader.id)
        leader = await cluster.leader(leader.id)
        assert (await leader.write(Put("balance", b"x"))).data.revision < revisions[-1] + 10, "it jumps once"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_after_a_recovery_no_lock_is_granted_until_old_locks_have_expired() -> None:
    async with memory_cluster(3) as cluster:
        leader = await recovered_without_its_last_writes(cluster, lambda leader: leader.lock("report").acquire())
        began = cluster.clock.monotonic()
        with pytest.raises(WaitTimeout, match=r"grants locks again in 1\d s"):
            await leader.lock("report", wait=0).acquire()
        with pytest.raises(WaitTimeout, match="grants locks again"):
            await leader.lock("report", wait=2).acquire()
        async with leader.lock("report") as held:
            assert 13 < cluster.clock.monotonic() - began < 17
            assert held.token < 2**53


@pytest.mark.parametrize(
    ("last", "wall", "expected"),
    [
        (70, 1.8e9, int(1.8e9) << 20),
        (70, 0.0, 70 + 2**40),
        (2**51, 1.8e9, 2**51 + 2**40),
        (70, 1e12, 3 * 2**50),
    ],
    ids=["correct clock", "clock at zero", "clock behind an earlier jump", "clock far ahead"],
)
def test_the_log_index_after_a_recovery_jumps_ahead_of_the_old_one(last: int, wall: float, expected: int) -> None:
    assert index_after_jump(last, wall) == expected


@pytest.mark.virtual_time
async def test_a_pending_index_jump_is_dropped_if_the_cluster_has_other_voters() -> None:
    async with memory_cluster(3) as cluster:
        await cluster.stop("n3")
        disk = cluster.disk("n3")
        disk.identity = msgspec.structs.replace(disk.identity, needs_index_jump=True)
        raft = await cluster.start("n3")
        assert raft.metrics().value.last_log_id.index < 10
        assert not disk.identity.needs_index_jump
