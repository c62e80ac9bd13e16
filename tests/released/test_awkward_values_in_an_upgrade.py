"""Nodes of the newest release and of today spell and hash awkward values alike."""

import pytest
from awkward_values import OnEveryNode, OnLeader, content_after, play_round
from mixed_cluster import SEGMENTS, TODAY, Release, lead, start, started
from old_version import NEWEST
from waiting import eventually

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("kind", [OnLeader, OnEveryNode])
@pytest.mark.parametrize("version", [NEWEST])
@pytest.mark.thorough
async def test_both_releases_agree_on_the_way_up_and_back(kind, old_python, tmp_path):
    machine = f"import:awkward_values:{kind.__name__}"
    old, new = Release(old_python, machine), Release(TODAY, machine)
    with started(tmp_path, old, old, old, storage=SEGMENTS) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60, retry_writes=True) as client:
            awkward = kind(client, timeout=60)
            for number, (release, leader) in enumerate([(new, "n2"), (new, "n1"), (old, "n1")]):
                cluster.kill("n1")
                start(cluster, "n1", release)
                await cluster.agreed()
                await lead(cluster, leader)
                assert await play_round(awkward, number)
                assert await awkward.content() == content_after(number + 1)
                assert not (await cluster.agreed()).diverged
                cluster.at("n1", "snapshot", "create", "--node", "n1")
