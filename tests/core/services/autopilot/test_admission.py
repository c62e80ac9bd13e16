"""Which announced nodes are admitted, and that a refusal has a reason and changes nothing."""

import asyncio
import copy

import pytest
from msgspec.structs import replace
from piloted import CONFIG, piloted

from raftkit_core import Node, open_raft
from raftkit_core.config_file import parse_node_file
from raftkit_core.errors import BadRequest, ConfigError, Overloaded
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.network.memory import MemoryNetworkFactory
from raftkit_core.storage.memory import MemoryDisk
from raftkit_core.testing.inside import Inside
from raftkit_core.types.autopilot import Announcement

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def copy_of(disk: MemoryDisk) -> MemoryDisk:
    copied = copy.deepcopy(disk)
    copied.crash()
    return copied


def announcement(node_id: str, peer: str, **changes) -> Announcement:
    fields = {"intent": "join", "cluster": "default", "cluster_id": None, "group": "default", "start": "0"}
    return Announcement(**fields | {"node_id": node_id, "node": Node(peer, store_id="1" * 32)} | changes)


async def test_strangers_and_second_machines_are_refused_with_the_reason_and_change_nothing() -> None:
    async with piloted() as cluster:
        leader, member = await cluster.leader(), cluster.follower
        before = leader.metrics().value.last_log_id
        expected = {
            await cluster.join_at("a", "stranger"): "stranger matches no pattern of admit (n*)",
            await cluster.join_at("b", member): f"{member} is a live member at {cluster.address(member).peer}",
            await cluster.join_at("c", leader.id): f"{leader.id} is a live member",
            await cluster.join_at(
                "d", "n7", config=replace(CONFIG, cluster="other")
            ): "n7 has the cluster name 'other'",
            await cluster.join_at("f", "n8", config=replace(CONFIG, single_term_leader=True)): "single_term_leader",
        }
        await asyncio.sleep(5)
        assert leader.metrics().value.last_log_id == before
        for raft, reason in expected.items():
            assert reason in (raft.joining or "")
            assert (raft.cluster_id, raft.metrics().value.needs_rejoin) == (None, None)
        listed = {each.id: each.refusal for each in (await leader.status()).autopilot.applicants}
        assert "n7 has the cluster name 'other'" in listed["n7"]
        refusals = [event.message for event in leader.events() if "refuses stranger" in event.message]
        assert len(refusals) == 1
        assert leader.counters().announcements_refused > 4
        foreign = announcement("n9", cluster.address("n9").peer, cluster_id="f" * 32)
        assert "n9 has data of cluster fff" in (await Inside(leader).service.announce(foreign)).refusal


async def test_the_leader_calls_back_only_nodes_that_pass_the_other_checks() -> None:
    async with piloted() as cluster:
        service = Inside(await cluster.leader()).service
        await cluster.start("n4")
        hellos = cluster.hub.counts["hello"]
        assert "no pattern" in (await service.announce(announcement("x", cluster.address("n4").peer))).refusal
        assert "not an address on the hub" in (await service.announce(announcement("n4", "memory:other/n4"))).refusal
        assert cluster.hub.counts["hello"] == hellos
        assert "another process" in (await service.announce(announcement("n4", cluster.address("n4").peer))).refusal
        assert "failed" in (await service.announce(announcement("n5", cluster.address("n5").peer))).refusal
        await cluster.stays(2)


async def test_announcements_are_validated_rate_limited_and_kept_in_bounded_numbers() -> None:
    async with piloted() as cluster:
        service, peer = Inside(await cluster.leader()).service, cluster.address("x").peer
        for bad in (announcement("a b", peer), announcement("x", "a\nb"), announcement("x", peer, node=Node(peer))):
            with pytest.raises(BadRequest):
                await service.announce(bad)
        for _ in range(32):
            await service.announce(announcement("x", peer))
        with pytest.raises(Overloaded):
            await service.announce(announcement("x", peer))
        for number in range(200):
            await service.announce(announcement(f"x{number}", peer))
        assert len((await cluster.report()).applicants) == 128


async def test_an_empty_node_whose_seeds_belong_to_two_clusters_joins_neither() -> None:
    async with piloted() as cluster:
        await cluster.start("other")
        await cluster.raft("other").initialize(["other"])
        raft = await cluster.start("n4", join=[cluster.seed, cluster.address("other").peer])
        await cluster.stays(5)
        assert raft.joining.startswith("its seeds belong to different clusters")
        await cluster.stop("other")
        await cluster.becomes("n1 n2 n3", "n4")


async def test_a_member_is_moved_once_nobody_answers_at_its_address_and_its_tags_are_updated() -> None:
    async with piloted() as cluster:
        moved = cluster.follower
        await cluster.kill(moved)
        raft = await cluster.join_at("elsewhere", moved, cluster.disk(moved), tags={"zone": "z"})
        await cluster.until(lambda: raft.joining is None)
        node = cluster.membership.nodes[moved]
        assert (node.peer, node.tags["zone"], cluster.rules()) == (cluster.address("elsewhere").peer, "z", ["admit"])


async def test_a_copy_of_a_members_data_does_not_take_its_place() -> None:
    async with piloted() as cluster:
        member = cluster.follower
        await cluster.kill(member)
        copied = copy_of(cluster.disk(member))
        await cluster.join(member)
        await cluster.applied((await cluster.newest.kv_put("key", b"value")).revision)
        await cluster.kill(member)
        await asyncio.sleep(1.5)
        raft = await cluster.join_at("elsewhere", member, copied)
        assert "an outdated copy" in await cluster.refusal(raft)
        await cluster.stays(5)


async def test_an_empty_node_elsewhere_gets_a_members_id_only_after_that_member_is_dead() -> None:
    async with piloted() as cluster:
        member = cluster.follower
        await cluster.kill(member)
        raft = await cluster.join_at("elsewhere", member)
        await cluster.stays(7)
        assert raft.joining.endswith("has not yet been silent for 8 s")
        await cluster.until(lambda: raft.joining is None)
        assert cluster.membership.nodes[member].store_id == raft.store_id
        assert cluster.membership.is_voter(member)


async def test_read_replicas_and_learners_added_by_hand_are_never_promoted() -> None:
    async with piloted() as cluster:
        await cluster.join("n4", vote="never")
        await cluster.start("n5")
        await cluster.newest.admin.add_learner("n5", cluster.address("n5"))
        await cluster.until(lambda: cluster.raft("n4").joining is None)
        await cluster.pilot(replace_after_ms=2000)
        await cluster.kill(cluster.follower)
        await cluster.stays(4)


class OlderTransport(MemoryNetworkFactory):
    announce = RaftNetworkFactory.announce


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"join": ["memory:hub/db"], "initial_cluster": {"n1": Node("memory:hub/n1")}}, "exclude each other"),
        ({"join": "memory:hub/db"}, "must be a list"),
        ({"join": ["http://db:7401"]}, "not an address on the hub"),
        ({"tags": {"zone": "a"}}, "need join"),
        ({"join": ["memory:hub/db"], "tags": {"zone": 1}}, "must be texts"),
        ({"join": ["memory:hub/db"], "tags": {"vote": "no"}}, "can only be never"),
        ({"join": ["memory:hub/db"], "tags": {"Zone": "c"}}, "reads is zone"),
        ({"join": ["memory:hub/db"], "tags": {"voter": "never"}}, "reads is vote"),
        ({"join": ["memory:hub/db"], "tags": {"raftkit.managed": "true"}}, "reserved"),
        ({"join": ["memory:hub/db"], "network": OlderTransport("hub", "n1")}, "OlderTransport cannot announce"),
    ],
)
async def test_wrong_settings_for_joining_are_refused(options: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        await open_raft("n1", **{"storage": "memory:", "network": "memory:hub", **options})


async def test_members_whose_transport_cannot_announce_still_form_a_cluster() -> None:
    async with piloted(0, network=OlderTransport) as cluster:
        raft = await cluster.start("n1")
        await raft.initialize(["n1"])
        await raft.kv_put("key", b"value")
        assert (raft.joining, (await raft.status()).autopilot, cluster.hub.counts["announce"]) == (None, None, 0)


async def test_join_and_tags_come_from_the_node_file(tmp_path) -> None:
    async with piloted() as cluster:
        file = tmp_path / "raftkit.toml"
        file.write_text(f'[node]\nid = "n4"\njoin = ["{cluster.seed}"]\ntags = {{ zone = "b" }}\n')
        options = {"storage": "memory:", "network": f"memory:{cluster.name}", "clock": cluster.clock}
        async with open_raft(config_file=file, **options):
            await cluster.becomes("n1 n2 n3", "n4")
            assert cluster.membership.nodes["n4"].tags == {"zone": "b", "raftkit.managed": "true"}
    with pytest.raises(ConfigError, match=r"\[node\] the tag vote"):
        parse_node_file('[node]\ntags = { vote = "yes" }')
