"""Leases and ranges during an upgrade, with processes of the released version."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
from mixed_cluster import TODAY, Release, start, started
from waiting import eventually

from raftkit_core.errors import LevelTooLow
from raftkit_core.types.keys import KeyRange
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


async def test_no_node_drops_a_time_to_live_and_older_clients_see_keys_expire(
    released_python: str, tmp_path: Path
) -> None:
    async def command_line(python: str, address: str, *words: str, stdin: str = "") -> str:
        done = await asyncio.to_thread(
            subprocess.run,
            [python, "-m", "raftkit_cli", "-e", address, "--timeout", "30s", "kv", *words],
            env={"RAFTKIT_CONFIG_DIR": str(tmp_path)},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=120,
        )
        return done.stdout if done.returncode == 0 else done.stderr

    with started(tmp_path, Release(TODAY), Release(TODAY), Release(released_python)) as cluster:
        await cluster.serving()
        async with cluster.client(timeout=30) as client, aiohttp.ClientSession() as http:
            for leader in ("n1", "n3"):
                await cluster.agreed()
                await client.transfer_leader(leader)
                for node in cluster.nodes.values():
                    async with Client([node.listen], discover=False, timeout=30) as one, one.open_session() as session:
                        for writer in (one, session):
                            with pytest.raises(LevelTooLow, match=r"PutRecord needs level 3 of kv/1.*[(]n3 "):
                                await writer.kv_put("t/a", b"1", ttl=60)
                            with pytest.raises(LevelTooLow):
                                await writer.kv_delete_range(KeyRange(), previous=True)
                        with pytest.raises(LevelTooLow):
                            await one.lease_grant(60)
                    put = {"put": {"key": "t/a", "value": "1", "ttl_ms": 60_000}}
                    async with http.post(f"{node.listen}/v1/write", json=put) as response:
                        assert response.status in (400, 409)
                    async with http.put(f"{node.listen}/v1/kv/t/a?ttl_ms=60000", data=b"1") as response:
                        assert response.status in (400, 409)
            assert await client.kv_list("t/") == []

            lines = '{"key":"i/a","value":"1"}\n{"key":"i/b","value":"2"}\n'
            for address in (cluster.nodes["n1"].listen, cluster.nodes["n3"].listen):
                expiring = lines + '{"key":"i/c","value":"3","ttl_ms":60000}'
                assert "line 3: the key 'i/c' expires" in await command_line(
                    sys.executable, address, "import", "-", stdin=expiring
                )
                assert "2 keys imported" in await command_line(sys.executable, address, "import", "-", stdin=lines)
                assert await command_line(sys.executable, address, "export", "i/") == lines
                assert await command_line(sys.executable, address, "list", "i/", "--count") == "2\n"

            await cluster.nodes["n3"].stop()
            start(cluster, "n3", Release(TODAY))

            async def is_written() -> bool:
                try:
                    return bool(await client.kv_put("t/a", b"1", ttl=3600))
                except LevelTooLow:
                    return False

            await eventually(is_written)
            await cluster.agreed()
            revision = (await client.kv_put("t/b", b"2", ttl=0.1)).revision
        older = (released_python, cluster.addresses[0])
        assert await command_line(*older, "get", "t/a") == "1"
        watched = await command_line(*older, "watch", "t/b", "--from", str(revision), "--limit", "2")
        assert [line.split()[1] for line in watched.splitlines()] == ["put", "delete"]
