"""Transactions during an upgrade, with processes of the released version."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest
from mixed_cluster import TODAY, Release, start, started
from waiting import eventually

from raftkit_core.errors import LevelTooLow
from raftkit_core.types.kv import Put
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]

BOTH = [Put("t/a", b"1", if_revision=0), Put("t/b", b"2", if_revision=0)]


async def test_transactions_wait_for_the_last_node_and_older_watchers_fail_loudly(
    released_python: str, tmp_path: Path
) -> None:
    with started(tmp_path, Release(TODAY), Release(TODAY, "sqlite-kv"), Release(released_python)) as cluster:
        await cluster.serving()
        async with cluster.client(timeout=30) as client:
            for leader in ("n1", "n3"):
                await cluster.agreed()
                await client.transfer_leader(leader)
                for node in cluster.nodes.values():
                    async with Client([node.listen], discover=False, timeout=30) as one, one.open_session() as session:
                        for writer in (one, session):
                            with pytest.raises(LevelTooLow, match=r"Transaction needs level 2 of kv/1.*[(]n3 "):
                                await writer.kv_transaction(BOTH)
            await cluster.nodes["n3"].stop()
            start(cluster, "n3", Release(TODAY))

            async def is_written() -> bool:
                try:
                    return bool(await client.kv_transaction(BOTH))
                except LevelTooLow:
                    return False

            await eventually(is_written)
            await cluster.agreed()
            [revision] = {item.revision for item in await client.kv_list("t/")}
        words = ["-e", cluster.addresses[0], "kv", "watch", "t/", "--from", str(revision), "--limit", "2"]
        watched = await asyncio.to_thread(
            subprocess.run,
            [released_python, "-m", "raftkit_cli", *words],
            env={"RAFTKIT_CONFIG_DIR": str(tmp_path)},
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert (watched.returncode != 0, watched.stdout) == (True, "")
        assert "upgrade raftkit-http" in watched.stderr
