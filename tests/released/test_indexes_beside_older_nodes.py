"""An index comes and goes beside nodes of a release that has none, and those store its refusals alike."""

import pytest
from guest_list import Guests
from mixed_cluster import SEGMENTS, TODAY, Release, lead, start, started

from raftkit_core import NotUnique
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


@pytest.mark.parametrize("version", ["0.1.16"])
async def test_one_node_gets_a_unique_index_and_loses_it(old_python, tmp_path):
    async def restart(release):
        await cluster.nodes["n1"].stop()
        start(cluster, "n1", release)
        await cluster.started()
        await lead(cluster, "n1")

    old, new = (Release(python, "import:guest_list:Guests") for python in (old_python, TODAY))
    with started(tmp_path, old, old, old, storage=SEGMENTS) as cluster:
        await cluster.started()
        async with Client(cluster.addresses[1:], timeout=60, discover=False, retry_writes=True) as client:
            guests = Guests(client)
            await guests.add(1, "ann")
            await guests.add(2, "ann")
            await restart(new)
            await guests.add(3, "bob")
            with pytest.raises(NotUnique) as refused:
                await guests.add(4, "bob")
            assert refused.value.index == "by_name"
            assert not (await cluster.agreed()).diverged
            (stats,) = (await cluster.statuses())["n1"].indexes
            assert (stats.entries, stats.duplicates) == (3, 1)
            await restart(old)
            await guests.add(4, "bob")
            assert not (await cluster.agreed()).diverged
