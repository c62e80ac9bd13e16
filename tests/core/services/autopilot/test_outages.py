"""What autopilot does, and leaves alone, in each kind of outage."""

import asyncio

import pytest
from msgspec.structs import replace
from piloted import CONFIG, piloted

from raftkit_core.admin.health import ClusterStatus, next_step
from raftkit_core.storage.memory import MemorySnapshotStorage

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("nodes", [3, 4])
async def test_a_reboot_within_the_grace_period_changes_nothing(nodes: int) -> None:
    async with piloted(nodes) as cluster:
        before = cluster.newest.metrics().value.membership
        rebooted = cluster.follower
        await (cluster.stop if nodes == 3 else cluster.kill)(rebooted)
        await asyncio.sleep(6)
        assert "a voter is replaced only after 8 s of silence" in (await cluster.report()).blocked
        await cluster.join(rebooted)
        await asyncio.sleep(5)
        assert cluster.newest.metrics().value.membership == before
        assert cluster.raft(rebooted).joining is None


async def test_a_dead_voter_without_a_standby_keeps_its_vote_and_the_goal_is_unmet() -> None:
    async with piloted() as cluster:
        await cluster.pilot(replace_after_ms=2000, forget_after_ms=4000)
        dead = cluster.follower
        await cluster.kill(dead)
        await cluster.stays(5.5)
        status = (await cluster.newest.status()).autopilot
        assert (status.is_goal_met, status.tolerance, status.next_step) == (False, 0, None)
        assert status.blocked.startswith(f"{dead} has been silent for 5 s")
        assert status.blocked.endswith("but no stable standby can take over: start another node with join")


@pytest.mark.parametrize("wiped", ["n1", "n3"])
async def test_a_voter_with_an_empty_volume_rejoins_and_is_unready_until_it_votes(wiped: str) -> None:
    async with piloted() as cluster:
        await cluster.pilot(admit=())  # members need no pattern
        await cluster.newest.kv_put("key", b"value")
        await cluster.lose_disk(wiped)
        raft = cluster.raft(wiped)
        await cluster.until(lambda: raft.joining is None)
        assert cluster.membership.configs == (("n1", "n2", "n3"),)
        assert cluster.membership.nodes[wiped].store_id == raft.store_id
        assert cluster.steps() == [
            f"drop): demote {wiped}, because {wiped} has lost its store",
            f"admit): let the learner {wiped} start again at {cluster.address(wiped).peer}, because it has a new store",
            f"refill): promote {wiped}, because the goal is 3 voters and the cluster has 2",
        ]
        assert (await raft.kv_get("key")).value == b"value"


async def test_another_leader_resumes_a_rejoin() -> None:
    async with piloted() as cluster:
        await cluster.lose_disk(cluster.follower)
        await cluster.until(lambda: len(cluster.membership.voter_ids) == 2)
        first = cluster.newest.current_leader()
        await cluster.newest.admin.transfer_leader()
        await cluster.becomes("n1 n2 n3")
        assert cluster.newest.current_leader() != first


async def test_two_empty_voters_wait_and_recovery_is_advised_once_the_third_returns() -> None:
    async with piloted() as cluster:
        await cluster.kill("n3")
        await cluster.lose_disk("n1")
        await cluster.lose_disk("n2")
        await asyncio.sleep(3)
        await cluster.join("n3")
        await cluster.stays(9)
        assert [raft.is_pristine for raft in map(cluster.raft, ("n1", "n2", "n3"))] == [True, True, False]
        assert cluster.raft("n1").joining == "no node that answers (n3) knows a leader"
        answers = {node_id: await raft.status() for node_id, raft in cluster.rafts.items()}
        assert "recover" in next_step(ClusterStatus(answers["n3"], answers, {}))


async def test_nodes_that_are_all_empty_begin_no_second_cluster() -> None:
    async with piloted() as cluster:
        for node_id in ("n1", "n2", "n3"):
            await cluster.kill(node_id)
            cluster.wipe(node_id)
        await cluster.join("n1", "n2", "n3")
        await asyncio.sleep(9)
        assert all(raft.is_pristine and raft.cluster_id is None for raft in cluster.rafts.values())
        assert cluster.raft("n1").joining.endswith("raftkit cluster init --discover URL --expect N")


async def test_three_new_nodes_behind_a_partition_wait_and_join_once_it_heals() -> None:
    async with piloted() as cluster:
        cluster.hub.partition({"n1", "n2", "n3"}, {"n4", "n5", "n6"})
        await cluster.join("n4", "n5", "n6")
        await cluster.stays(5)
        assert all(cluster.raft(node_id).cluster_id is None for node_id in ("n4", "n5", "n6"))
        cluster.hub.heal()
        await cluster.becomes("n1 n2 n3", "n4 n5 n6")


@pytest.mark.thorough
async def test_scaling_up_and_down_with_goal_three_makes_standbys_and_hands_their_votes_back() -> None:
    async with piloted(5) as cluster:
        await cluster.becomes("n1 n2 n3", "n4 n5")
        for restarted in ("n1", "n2"):  # a rolling restart moves votes to the extra nodes
            await cluster.stop(restarted)
            await cluster.join(restarted)
            await cluster.until(lambda node_id=restarted: cluster.raft(node_id).joining is None)
        await cluster.newest.admin.change_membership(["n3", "n4", "n5"], retain=True)
        await asyncio.sleep(2)
        await asyncio.gather(cluster.stop("n4"), cluster.stop("n5"))
        assert cluster.membership.configs == (("n1", "n2", "n3"),)
        assert (await cluster.report()).tolerance == 1
        await cluster.pilot(replace_after_ms=2000, forget_after_ms=4000)
        await cluster.becomes("n1 n2 n3")


async def test_scaling_down_with_goal_five_keeps_five_voters_and_advises_a_lower_goal() -> None:
    async with piloted(5, voters=5) as cluster:
        await cluster.becomes("n1 n2 n3 n4 n5")
        assert cluster.rules() == ["admit", "admit", "grow"]
        await cluster.stop("n5")
        await cluster.stop("n4")
        await cluster.stays(9)
        assert (await cluster.report()).blocked.endswith("or lower the goal to 3 voters")
        await cluster.pilot(voters=3)
        await cluster.becomes("n1 n2 n3", "n4 n5")


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.thorough(unless="stop")
async def test_instances_replaced_under_new_ids_are_swapped_and_the_quorum_never_grows(how: str) -> None:
    async with piloted() as cluster:
        await cluster.pilot(replace_after_ms=2000)
        sizes = set()

        def is_swapped(old: str) -> bool:
            sizes.update(map(len, cluster.newest.metrics().value.membership.membership.configs))
            return not cluster.membership.is_voter(old)

        for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
            await cluster.newest.kv_put(old, b"written")
            await cluster.join(new)
            await cluster.until(lambda node_id=new: cluster.raft(node_id).joining is None)
            await getattr(cluster, how)(old)
            await cluster.until(lambda node_id=old: is_swapped(node_id), 0.1 if how == "stop" else 20)
        assert (cluster.membership.voter_ids, sizes) == (("n4", "n5", "n6"), {3})
        assert [each.key for each in await cluster.newest.kv_list()] == ["n1", "n2", "n3"]


async def test_a_lost_zone_is_replaced_another_node_may_fail_and_the_votes_spread_again() -> None:
    async with piloted(5, zones="abcab") as cluster:
        assert (await cluster.pilot(replace_after_ms=2000)).critical_zone is None
        await cluster.kill("n3")
        await cluster.becomes("n1 n2 n4", "n3 n5")
        assert (await cluster.report()).critical_zone == "a"
        await cluster.kill("n1")
        await cluster.becomes("n2 n4 n5", "n1 n3")
        await cluster.join("n3")
        await cluster.until(lambda: sorted(map(cluster.zones.get, cluster.membership.voter_ids)) == ["a", "b", "c"])
        assert cluster.rules()[-1] == "spread"
        await cluster.stays(5)


class SlowSnapshots(MemorySnapshotStorage):
    """Takes 8 s to store a received snapshot on n4."""

    def __init__(self, disk):
        super().__init__(disk)
        self.is_slow = disk.name == "n4"

    async def sink(self, snapshot_id, *, resume=False):
        if self.is_slow and not resume:
            await asyncio.sleep(8)
        return await super().sink(snapshot_id, resume=resume)


async def test_a_learner_with_a_slow_snapshot_is_neither_promoted_nor_forgotten() -> None:
    config = replace(CONFIG, install_snapshot_timeout_ms=60_000, max_in_snapshot_log_to_keep=0)
    async with piloted(snapshots=SlowSnapshots, config=config) as cluster:
        await cluster.pilot(replace_after_ms=2000, forget_after_ms=4000)
        leader = await cluster.leader()
        await leader.kv_put("key", b"value")
        leader.trigger().snapshot()
        await cluster.until(lambda: leader.metrics().value.snapshot)
        leader.trigger().purge_log(leader.metrics().value.snapshot.index)
        await cluster.until(lambda: leader.metrics().value.purged)
        await cluster.kill(cluster.follower)
        await cluster.join("n4")
        await cluster.until(lambda: "n4" in cluster.membership.nodes)
        await cluster.stays(6)
        assert (await cluster.report()).blocked.endswith("n4 has not caught up")
        assert cluster.raft("n4").joining == "it has not caught up yet"
        await cluster.until(lambda: cluster.membership.is_voter("n4"))


async def test_a_flapping_learner_is_neither_promoted_nor_forgotten() -> None:
    async with piloted(4) as cluster:
        await cluster.pilot(stable_after_ms=5000, replace_after_ms=5000, forget_after_ms=10_000)
        await cluster.kill(cluster.follower)
        for _ in range(3):
            cluster.hub.isolate("n4")
            await cluster.stays(2)
            cluster.hub.heal()
            await cluster.stays(3)
        await cluster.until(lambda: cluster.membership.is_voter("n4"))


async def test_a_forgotten_node_is_admitted_again_with_its_data() -> None:
    async with piloted(4) as cluster:
        await cluster.pilot(replace_after_ms=2000, forget_after_ms=4000)
        store_id = cluster.raft("n4").store_id
        await cluster.kill("n4")
        await cluster.becomes("n1 n2 n3")
        assert cluster.steps()[-1] == "forget): remove the learner n4, because n4 has been silent for 4 s"
        await cluster.join("n4")
        await cluster.becomes("n1 n2 n3", "n4")
        assert cluster.membership.nodes["n4"].store_id == store_id


@pytest.mark.parametrize("removed", ["n3", "n4"])
@pytest.mark.thorough(unless="^n3$")
async def test_a_removed_node_that_still_runs_is_refused_until_an_operator_adds_it(removed: str) -> None:
    async with piloted(4) as cluster:
        admin = cluster.raft("n1").admin
        await (admin.remove_nodes(["n4"]) if removed == "n4" else admin.change_membership(["n1", "n2", "n4"]))
        assert f"{removed} was removed by an operator" in await cluster.refusal(cluster.raft(removed))
        await admin.transfer_leader()
        await cluster.stays(4)
        status = await cluster.report()
        assert status.barred == [removed] == [applicant.id for applicant in status.applicants]
        await admin.add_learner(removed, cluster.address(removed))
        await cluster.until(lambda: cluster.raft(removed).joining is None and cluster.membership.nodes[removed].tags)
        await cluster.pilot(replace_after_ms=2000, forget_after_ms=4000)
        await cluster.kill(removed)
        await cluster.until(lambda: removed not in cluster.membership.nodes)
        assert (await cluster.report()).barred == []
