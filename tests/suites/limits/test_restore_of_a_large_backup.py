"""The memory of a restore does not grow with the backup of a durable machine, and SIGTERM in it leaves a quorum."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from real_cluster import RealCluster
from waiting import eventually

from raftkit_core.types.kv import Put
from raftkit_http import Client

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="/proc"),
]

VALUE_BYTES = 10_000


def peak_mib(pid):
    """0 for a process that has ended."""
    found = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) // 1024 if found else 0


async def write_backups(folder, *sizes_mb):
    folder.mkdir()
    with RealCluster(folder, 1, storage="sqlite:raft.db", machine="sqlite-kv") as cluster:
        cluster.start()
        await cluster.started()
        async with Client(cluster.addresses, timeout=60) as client:
            for first, size_mb in zip((0, *sizes_mb), sizes_mb, strict=False):
                for number in range(first, size_mb):
                    await client.write_many([Put(f"{number}/{each}", os.urandom(VALUE_BYTES)) for each in range(100)])
                cluster.at("n1", "snapshot", "save", f"../{size_mb}.snapshot")
    shutil.rmtree(folder)


async def test_a_backup_of_200_mb(tmp_path):
    await write_backups(tmp_path / "source", 40, 200)
    with RealCluster(tmp_path, storage="sqlite:raft.db", machine="sqlite-kv") as cluster:
        cluster.start()
        await cluster.started()
        async with Client(cluster.addresses, timeout=60) as client:
            await client.kv_put("replaced", b"")
        into, peaks = (await cluster.agreed()).cluster_id, {}

        def restore(size_mb):
            words = "-e", ",".join(cluster.addresses), "cluster", "restore", f"{size_mb}.snapshot", "--into", into
            return subprocess.Popen([sys.executable, "-m", "raftkit_cli", *words, "--yes", "--no-save"], cwd=tmp_path)

        async def keys():
            async with Client(cluster.addresses, timeout=60) as client:
                return [await client.kv_get(f"{number}/99") is not None for number in (39, 199)]

        for size_mb in (40, 200):
            with restore(size_mb) as process:
                while process.poll() is None:
                    peaks[size_mb, "caller"] = max(peaks.get((size_mb, "caller"), 0), peak_mib(process.pid))
                    await asyncio.sleep(0.05)
            assert (process.returncode, await keys()) == (0, [True, size_mb == 200])
            await cluster.agreed(120)
            peaks[size_mb, "node"] = max(peak_mib(node.process.pid) for node in cluster.nodes.values())
        print("peak MiB:", peaks)
        assert all(peaks[200, each] < peaks[40, each] + 30 for each in ("caller", "node")), peaks

        async def pinned_by():
            return next((each.needed_voter for each in (await cluster.statuses()).values() if each.needed_voter), None)

        with restore(40) as process:
            await cluster.nodes[await eventually(pinned_by)].stop()
        assert await keys() == [True, process.returncode != 0]
