"""Three nodes fill their small file systems. They refuse further writes, and accept them again after deletes."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys

import pytest

from raftkit_core.errors import NoSpace
from raftkit_core.types.kv import Delete, Put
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
        ("sqlite-kv", 400_000, 128),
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


async def raftkit(cluster, *words):
    """Return the exit status of a command."""
    line = sys.executable, "-m", "raftkit_cli", "-e", ",".join(cluster.addresses), *words
    return await (await asyncio.create_subprocess_exec(*line, cwd=cluster.folder)).wait()


@pytest.mark.parametrize("disk_mib", [256])
@pytest.mark.parametrize("machine", ["kv", "sqlite-kv"])
async def test_full_disks_are_backed_up_and_restored(machine, disks, tmp_path):
    with TrialCluster(tmp_path, machine=machine, folders=disks, settings="") as cluster:
        cluster.start()
        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client:
            await client.kv_put("k", b"old")
            assert await raftkit(cluster, "snapshot", "save", "night") == 0
            await client.kv_put("k", b"new")
            junk = await write_full(client, "junk", 400_000)
            for node_id in disks:
                await client.kv_delete(junk.popitem()[0])  # so that no node has a current snapshot
                assert await raftkit(cluster, "snapshot", "save", f"{node_id}.snapshot", "--node", node_id) == 0
            assert await raftkit(cluster, "cluster", "restore", "night", "--yes") == 0
            await caught_up(cluster)
            assert ((await client.kv_get("k")).value, await client.kv_list("junk")) == (b"old", [])
            assert await write_full(client, "later", 400_000)
            cluster.check_alive()


@pytest.mark.parametrize("disk_mib", [256])
async def test_everything_is_deleted_at_once_beside_the_snapshot_of_a_backup(disks, tmp_path):
    with TrialCluster(tmp_path, machine="sqlite-kv", folders=disks, settings="") as cluster:
        cluster.start()
        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client:
            junk = list(await write_full(client, "junk", 1_000_000))
            for node_id in disks:
                assert await raftkit(cluster, "snapshot", "create", "--node", node_id) == 0
            await client.kv_transaction([Delete(key) for key in junk])
        await caught_up(cluster)


@pytest.mark.parametrize("disk_mib", [512])
async def test_the_least_room_that_a_restore_accepts_on_a_follower_is_enough(disks, tmp_path):
    """Each of these values takes a page of twice its size."""
    with TrialCluster(tmp_path, machine="sqlite-kv", folders=disks, settings="") as cluster:
        cluster.start()
        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client:
            for start in range(0, 15_000, 500):
                await client.write_many([Put(f"row/{start + each}", bytes(2100)) for each in range(500)])
            assert await raftkit(cluster, "snapshot", "save", "night") == 0
            await client.kv_put("later", b"")
            follower = min(disks.keys() - {await cluster.leader()})
            with (disks[follower].parent / "other-files").open("wb") as other:
                size_bytes = shutil.disk_usage(disks[follower]).free - 60 * 2**20
                os.posix_fallocate(other.fileno(), 0, size_bytes)
                while True:
                    try:
                        await client.admin.restore(cluster.folder / "night")
                        break
                    except NoSpace:
                        other.truncate(size_bytes := size_bytes - 10 * 2**20)
                await caught_up(cluster)
            assert await client.kv_get("later") is None
