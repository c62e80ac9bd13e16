"""What autopilot tells operators: awaited steps, nodes that cannot join, and second clusters."""

import asyncio
import logging

import pytest
from msgspec.structs import replace
from piloted import CONFIG, piloted

from raftkit_core.errors import NotAllowed, WaitTimeout

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("name", ["default", "mistyped"])
async def test_a_refused_node_that_has_found_a_cluster_begins_no_second_one(name: str) -> None:
    async with piloted() as cluster:
        web = await cluster.join_at("web", "web", config=replace(CONFIG, cluster=name))
        await cluster.refusal(web)
        (found,) = await web.admin.discover(cluster.address("web").peer)
        assert found.trace == f"web has found cluster {cluster.newest.cluster_id} at n1"
        with pytest.raises(NotAllowed, match="web has found cluster"):
            await web.initialize(["web"])
        assert web.cluster_id is None


@pytest.mark.slow
async def test_two_clusters_that_meet_by_an_announcement_keep_the_alarm_until_one_stops() -> None:
    async with piloted() as cluster:
        member, web = cluster.raft("n1"), await cluster.start("web")
        await web.initialize(["web"])
        await cluster.stop("web")
        web = await cluster.start("web", join=[cluster.address("n1").peer])
        await asyncio.sleep(12)
        for raft, other in ((member, web), (web, member)):
            assert [each.cluster_id for each in (await raft.status()).other_clusters] == [other.cluster_id]
            assert [event.kind for event in raft.events()].count("split") == 1
        await cluster.stop("web")
        await asyncio.sleep(11)
        assert (await member.status()).other_clusters == []


@pytest.mark.slow
async def test_two_clusters_that_were_founded_during_a_partition_meet_without_a_restart() -> None:
    async with piloted() as cluster:
        cluster.hub.partition({"n1", "n2", "n3"}, {"web"})
        member, web = cluster.raft("n1"), await cluster.start("web", join=[cluster.address("n1").peer])
        await web.initialize(["web"])
        await asyncio.sleep(5)
        assert (await web.status()).other_clusters == []
        cluster.hub.heal()
        await asyncio.sleep(17)
        for raft, other in ((member, web), (web, member)):
            assert [each.cluster_id for each in (await raft.status()).other_clusters] == [other.cluster_id]
        await cluster.stop("web")


async def test_a_new_policy_ends_a_refusal_at_once_and_the_step_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftkit.autopilot")
    async with piloted() as cluster:
        await cluster.pilot(admit=())
        await cluster.join("n4", rack="7")
        raft = cluster.raft("n4")
        await cluster.refusal(raft)
        status = await cluster.pilot()
        assert [each.refusal for each in status.applicants] == [None]
        assert status.blocked == "n4 is no longer refused, and is admitted when it asks again"
        await raft.wait(10).metrics(lambda metrics: "n4" in metrics.membership.membership.nodes)
        assert "does not record" not in (raft.joining or "")
        assert (await cluster.report()).members[-1].tags == {"rack": "7"}
    assert "takes a step of autopilot (admit): add n4 at " in caplog.text


@pytest.mark.slow
async def test_the_status_names_a_promotion_that_waits_for_stability() -> None:
    async with piloted(zones="aabc") as cluster:
        await cluster.pilot(stable_after_ms=4000)
        await cluster.join("n4")
        await cluster.until(lambda: cluster.raft("n4").joining is None)
        assert (await cluster.report()).blocked == "n4 takes a vote once it is stable"
        await cluster.until(lambda: cluster.membership.is_voter("n4") and not cluster.membership.is_joint)
        await asyncio.sleep(1)
        assert (await cluster.report()).blocked is None


@pytest.mark.slow
async def test_the_status_names_the_move_of_a_standby() -> None:
    async with piloted(4) as cluster:
        await cluster.pilot(stable_after_ms=5000)
        await cluster.kill("n4")
        await cluster.join_at("elsewhere", "n4", cluster.disk("n4"))
        await asyncio.sleep(3)
        assert (await cluster.report()).blocked.startswith(f"n4 moves to {cluster.address('elsewhere').peer} once ")


async def test_a_node_that_reaches_no_seed_warns_once_and_a_wait_says_why(caplog: pytest.LogCaptureFixture) -> None:
    async with piloted(0) as cluster:
        raft = await cluster.start("n1", join=[cluster.address("nobody").peer])
        with pytest.raises(WaitTimeout, match="still joining: no other node answers"):
            await raft.wait(10).any_leader()
    (warning,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert warning.startswith("node n1 still waits to join: no other node answers")
