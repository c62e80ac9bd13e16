"""Real nodes of this release and the newest released one elect each other."""

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, started
from old_version import NEWEST
from waiting import eventually

from raftkit_core.clock import SystemClock
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import BLANK, MEMBERSHIP, Entry, encode_membership
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Membership, Node
from raftkit_core.types.vote import LeaderId, Vote
from suites.faults import fuse_disk
from suites.faults.nemeses import fuse_disks
from suites.faults.trials import TrialCluster, trial

pytestmark = [
    pytest.mark.released,
    pytest.mark.timeout(300),
    pytest.mark.parametrize("version", [NEWEST]),
]


@pytest.mark.thorough
async def test_older_voters_elect_a_learner_after_an_abandoned_promotion(version, old_python, tmp_path):
    async def append(node_id, leader_id, kind, payload):
        log = SegmentLogStorage(cluster.nodes[node_id].folder / "log")
        await log.open(AdapterContext(node_id=node_id, clock=SystemClock()))
        state = await log.read_state()
        entry = Entry(LogId(leader_id, state.last_log_id.index + 1), 0, kind, payload)
        await log.write(LogBatch(vote=Vote(leader_id, committed=True), entries=[entry]))
        await log.close()

    releases = [*[Release(old_python)] * 3, Release(TODAY)]
    with started(tmp_path, *releases, founders=("n1", "n2", "n3"), storage=SEGMENTS) as cluster:
        await cluster.serving()
        async with cluster.client(timeout=30) as client:
            await client.add_learner("n4", Node(cluster.nodes["n4"].peer))
        await lead(cluster, "n1")
        await cluster.serving()
        status = await cluster.agreed()
        for node_id in ("n4", "n3", "n2", "n1"):
            cluster.kill(node_id)
        nodes = {each.id: each.node for each in status.members}
        joint = Membership.of((("n1", "n2", "n3"), ("n1", "n2", "n3", "n4")), nodes)
        await append("n1", LeaderId(status.term, "n1"), MEMBERSHIP, encode_membership(joint))
        await append("n4", LeaderId(status.term + 1, "n2"), BLANK, b"")

        cluster.start("n1", "n3", "n4", founders=())
        await cluster.serving()

        async def voter_leads():
            return await cluster.leader() in ("n1", "n3")

        await eventually(voter_leads)
        assert "→ LEADER" in cluster.nodes["n4"].log.read_text()


@pytest.mark.thorough
async def test_both_releases_serve_under_kills_and_a_slow_disk(version, old_python, tmp_path):
    if (reason := fuse_disk.why_not()) is not None:
        pytest.skip(reason)

    async def faults(cluster, chance):
        await cluster.progress(20)
        await lead(cluster, "n1")
        disks["n1"].ask("slow 0.3")
        for node_id in ("n1", "n2", "n3"):
            cluster.kill(node_id)
            await cluster.serving()
            await cluster.progress(5)
            cluster.start(node_id)
            await cluster.started()
        disks["n1"].ask("slow 0")

    with fuse_disks(tmp_path, 1) as disks, TrialCluster(tmp_path, folders={"n1": disks["n1"].mount / "n1"}) as cluster:
        cluster.nodes["n2"].python = old_python
        cluster.start()
        await trial(cluster, faults, seed=82, keep=tmp_path)
