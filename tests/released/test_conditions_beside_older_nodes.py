"""Conditional membership changes during an upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest
from mixed_cluster import TODAY, Release, lead, started
from raftkit_cli.survey import leader_view

from raftkit_cli.remote.member_changes import MemberChanges
from raftkit_core.errors import LevelTooLow
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


async def test_an_older_node_never_silently_ignores_the_condition_of_a_membership_change(
    released_python: str, tmp_path: Path
) -> None:
    with started(tmp_path, Release(TODAY), Release(TODAY), Release(released_python)) as cluster:
        await cluster.serving()
        for leader, asked in (("n3", "n1"), ("n3", "n3"), ("n1", "n3")):
            await lead(cluster, leader)
            async with Client([cluster.nodes[asked].listen], discover=False, timeout=30) as client:
                with pytest.raises(LevelTooLow, match="cannot check if_membership"):
                    await client.change_membership(["n1", "n3"], if_membership="T0-.0")
                warnings: list[str] = []
                changes = MemberChanges(await leader_view(client), leader_view, warnings.append)
                assert changes.voters == ["n1", "n2", "n3"]
                await changes.demote(client, ["n2"])
                await changes.promote(client, ["n2"])
                assert len(warnings) == 1
