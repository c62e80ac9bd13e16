"""A leader asks the new voters whether they keep their data. Earlier releases do not know that question."""

import pytest
from mixed_cluster import TODAY, Release, lead, started
from old_version import RELEASES, releases_since

from raftkit_core.errors import QuorumWouldBeLost
from raftkit_core.storage.data_folder import DataFolder

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", RELEASES)
async def test_an_older_voter_counts_unless_it_says_that_it_is_being_emptied(version, old_python, tmp_path):
    with started(tmp_path, Release(TODAY), Release(old_python), Release(old_python)) as cluster:
        await cluster.serving()
        await lead(cluster, "n1")
        await cluster.serving()
        async with cluster.client(timeout=30) as client:
            if version in releases_since("0.1.19"):
                with (
                    DataFolder(cluster.nodes["n2"].folder, "n2").intending_to_rejoin(),
                    pytest.raises(QuorumWouldBeLost, match="n2"),
                ):
                    await client.change_membership(["n1", "n2"], retain=True)
            changed = await client.change_membership(["n1", "n2"], retain=True)
            assert [each.id for each in changed.members if each.voter] == ["n1", "n2"]
