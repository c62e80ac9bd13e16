"""Three nodes fill their small file systems. They refuse further writes, and accept them again after deletes."""

import asyncio
import contextlib
import os
import subprocess
import sys

import pytest

from raftkit_core.errors import NoSpace
from raftkit_http import Client
from suites.faults.trials import TrialCluster

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]


@pytest.fixture
def disks(disk_mib, tmp_path):
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("a disk that can be full is a tmpfs, mounted as root on Linux: run this suite as root")
    with contextlib.ExitStack() as stack:
        for name in ("n1", "n2", "n3"):
            (tmp_path / name).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={disk_mib}m", "tmpfs", tmp_path / name], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", tmp_path / name], check=True)
        yield {name: tmp_path / name / "data" for name in ("n1", "n2", "n3")}


async def write_full(client, prefix, value_bytes):
    """Write with 16 callers until each was refused for five seconds; returns what was acknowledged."""
    written, now = {}, asyncio.get_running_loop().time

    async def write(caller):
        accepted_at = now()
        while now() < accepted_at + 5:
            key, value = f"{prefix}/{caller}/{len(written)}", os.urandom(value_bytes)
            try:
                await client.kv_put(key, value)
            except NoSpace:
                await asyncio.sleep(0.05)
            else:
                written[key], accepted_at = value, now()

    await asyncio.gather(*map(write, range(16)))
    return written


async def caught_up(cluster):
    for _ in range(600):
        cluster.check_alive()
        statuses = await cluster.statuses()
        if len(statuses) == 3 and len({each.applied for each in statuses.values()}) == 1:
            return
        await asyncio.sleep(0.1)
    pytest.fail("the nodes have not applied the same entries")


@pytest.mark.parametrize(
    ("machine", "value_bytes", "disk_mib"),
    [
        ("kv", 3000, 128),
        ("kv", 400_000, 128),
        ("sqlite-kv", 3000, 128),
        # The manual asks for over 320 MiB. Debian's SQLite writes deleted pages to the -wal file, here 40 MB at once.
        # That is more than the reserve of a disk of 128 MiB, where the slowest node stops.
        ("sqlite-kv", 400_000, 384),
    ],
)
async def test_no_node_stops_and_nothing_is_lost(machine, value_bytes, disk_mib, disks, tmp_path):
    with TrialCluster(tmp_path, machine=machine, folders=disks, settings="") as cluster:
        cluster.start()
        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client:
            first = {}
            while more := await write_full(client, f"first{len(first)}", value_bytes):  # a compaction may take long
                first |= more
            cluster.check_alive()
            assert len(first) * value_bytes > disk_mib * 2**20 / 8
            health = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "raftkit_cli", "-e", cluster.addresses[0], "health"
            )
            assert await health.wait() == 5
            async with client.lock("report"):
                await cluster.nodes["n3"].stop()
                cluster.start("n3")
                await caught_up(cluster)

            doomed = list(first)[len(first) // 10 :]
            for start in range(0, len(doomed), 100):
                await asyncio.gather(*map(client.kv_delete, doomed[start : start + 100]))
            kept = {key: first[key] for key in first.keys() - set(doomed)}
            second = {}
            for _ in range(6):
                second |= await write_full(client, f"second{len(second)}", value_bytes)
                if len(second) > len(doomed) / 2:
                    break
            print(f"{len(first)} writes, {len(doomed)} deleted, {len(second)} more")
            assert len(second) > len(doomed) / 2

        await caught_up(cluster)
        for address in cluster.addresses:
            async with Client([address], discover=False, timeout=30) as client:
                found = await client.kv_list(limit=10**6, consistency="stale")
            assert {each.key: each.value for each in found if "/" in each.key} == kept | second
