"""Three real nodes are restarted in turn under a writer, each as soon as a guide allows it.

The first node is due while the disk of another hangs, and the second while the first gets a slow snapshot. A guide that
overlooks either leaves one sound voter, and the writes stop.
"""

import asyncio
import sys
import time
from asyncio.subprocess import PIPE, STDOUT
from itertools import pairwise
from pathlib import Path

import aiohttp
import held_storage
import pytest
from real_cluster import RealCluster, real_cluster
from writers import Writers

from raftkit_http import Client

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

ELECTION_SECONDS = 2
STALL_SECONDS = 2
DOWN_SECONDS = ELECTION_SECONDS + 1
"""How long a node stays down: so long that a wrong stop shows, however fast the node starts."""
FAULT_SECONDS = 9
SETTINGS = f"""
[storage]
url = "held:"
[raft]
election_timeout_min_ms = {ELECTION_SECONDS * 500}
election_timeout_max_ms = {ELECTION_SECONDS * 1000}
storage_stall_timeout_ms = {STALL_SECONDS * 1000}
max_in_snapshot_log_to_keep = 0
purge_batch_size = 1
"""


async def others_pass(cluster: RealCluster, name: str, probe: str) -> bool:
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(2)) as http:
        for other in cluster.urls.keys() - {name}:
            try:
                (await http.get(cluster.urls[other] + probe, raise_for_status=True)).release()
            except aiohttp.ClientError, TimeoutError:
                return False
    return True


async def readyz(cluster: RealCluster, name: str) -> bool:
    return await others_pass(cluster, name, "/readyz")


async def livez(cluster: RealCluster, name: str) -> bool:
    return await others_pass(cluster, name, "/livez")


async def can_stop(cluster: RealCluster, name: str) -> bool:
    command = [sys.executable, "-m", "raftkit_cli", "-e", ",".join(cluster.urls.values()), "health", "--can-stop", name]
    process = await asyncio.create_subprocess_exec(*command, cwd=cluster.folder, stdout=PIPE, stderr=STDOUT)
    output, _ = await process.communicate()
    assert process.returncode in (0, 4, 5), output
    return process.returncode == 0


async def felt(hold: Path) -> None:
    """Wait until ``hold`` has held up a write."""
    async with asyncio.timeout(60):
        while not hold.with_suffix(".held").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def release_later(hold: Path) -> None:
    await asyncio.sleep(FAULT_SECONDS)
    hold.unlink()  # noqa: ASYNC240


async def purge(client: Client, url: str, index: int) -> None:
    """Let the node at ``url`` replace its log up to ``index`` with a snapshot."""
    async with asyncio.timeout(60):
        while ((await client.status_of(url)).purged or 0) < index:
            await client.trigger_snapshot(url)
            await asyncio.sleep(0.5)


async def restart_in_turn(cluster: RealCluster, client: Client, guide) -> None:
    async def stop_when_allowed(name: str) -> None:
        async with asyncio.timeout(60):
            while not await guide(cluster, name):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await cluster.stop(name)
        await asyncio.sleep(DOWN_SECONDS)

    leader = str((await client.status()).leader)
    first, last = sorted(cluster.urls.keys() - {leader})
    disk, snapshot = cluster.folder / last / "log.hold", cluster.folder / first / "snapshot.hold"
    async with asyncio.TaskGroup() as faults:
        disk.touch()
        await felt(disk)
        faults.create_task(release_later(disk))
        if guide is not can_stop:  # a probe cannot know yet that the disk hangs, whereas the command tries it
            await asyncio.sleep(STALL_SECONDS + 1)
        await stop_when_allowed(first)

    await client.kv_put("missed", b"by the first node")
    missed = (await client.status_of(cluster.urls[leader])).applied
    for name in (leader, last):  # so that the first node needs a snapshot, whoever leads
        await purge(client, cluster.urls[name], missed)
    async with asyncio.TaskGroup() as faults:
        snapshot.touch()
        cluster.start(first)
        await felt(snapshot)
        faults.create_task(release_later(snapshot))
        for name in (leader, last):
            await stop_when_allowed(name)
            cluster.start(name)
    await cluster.caught_up(client, last)


async def outages(folder: Path, guide) -> tuple[list[float], list[str]]:
    """Restart a new cluster under a writer. Return the gaps in writes that outlast an election, and the errors."""
    held_storage.install(folder)
    async with real_cluster(folder, SETTINGS) as cluster, Client(list(cluster.urls.values()), timeout=60) as client:
        for name in cluster.urls:
            await cluster.caught_up(client, name)
        async with client.open_session() as session, asyncio.TaskGroup() as tasks:
            times = [time.monotonic()]

            async def put(key: str):
                await asyncio.sleep(0.05)
                done = await session.kv_put(key, key.encode())
                times.append(time.monotonic())
                return done

            writers = Writers(put, at_least=1)
            tasks.create_task(writers.run(0))
            await restart_in_turn(cluster, client, guide)
            writers.may_stop.set()
        times.append(time.monotonic())
        held = {item.key: item.revision for item in await client.kv_list("w", limit=100_000)}
        assert writers.written.items() <= held.items()
    gaps = sorted(round(later - earlier, 2) for earlier, later in pairwise(times))
    print(f"{guide.__name__}: {len(writers.written)} writes, longest gaps {gaps[-3:]} s")
    return [gap for gap in gaps if gap > ELECTION_SECONDS], writers.errors


@pytest.mark.parametrize("guide", [readyz, can_stop])
async def test_guided_restarts_never_stop_writes_for_longer_than_an_election(tmp_path: Path, guide) -> None:
    assert await outages(tmp_path, guide) == ([], [])


async def test_each_fault_stops_writes_if_the_guide_asks_only_whether_the_others_run(tmp_path: Path) -> None:
    gaps, _ = await outages(tmp_path, livez)
    assert len(gaps) >= 2
