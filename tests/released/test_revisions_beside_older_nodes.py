"""Reads at a revision during an upgrade, with a process of the released version."""

from __future__ import annotations

from pathlib import Path

import pytest
from mixed_cluster import TODAY, Release, started

from raftkit_core.errors import LevelTooLow
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


async def test_an_older_node_refuses_a_revision_instead_of_reading_the_present(
    python_0_1_14: str, tmp_path: Path
) -> None:
    with started(tmp_path, Release(TODAY), Release(python_0_1_14)) as cluster:
        await cluster.serving()
        async with (
            Client([cluster.nodes["n1"].listen], discover=False, timeout=30) as new,
            Client([cluster.nodes["n2"].listen], discover=False, timeout=30) as old,
        ):
            then = (await old.kv_put("a", b"then")).revision
            await old.kv_put("a", b"now")
            assert (await new.kv_range("a", revision=then)).records[0].value == b"then"
            assert (await old.kv_range("a")).records[0].value == b"now"
            with pytest.raises(LevelTooLow, match="cannot read at a revision"):
                await old.kv_range("a", revision=then)
