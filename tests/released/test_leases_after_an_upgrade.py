"""The step to level 3 of ``kv/1``, with processes of the released versions."""

import asyncio
import itertools
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from kv_store_steps import in_memory
from mixed_cluster import TODAY, Release, lead, start, started, stop_all
from waiting import eventually

from raftkit_core.errors import LevelTooLow
from raftkit_core.types.keys import KeyRange, KeyRecord
from raftkit_http import Client
from redis_storage.redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer

pytestmark = [pytest.mark.timeout(600), pytest.mark.released]

STEPS = Path(__file__).with_name("kv_store_steps.py")


@pytest.fixture
def redis_kv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of an empty ``redis-kv`` machine."""
    if not BINARIES:
        pytest.skip(NO_SERVER)
    server = RedisServer(BINARIES[min(BINARIES)], tmp_path_factory.mktemp("redis"), dict(STRICT))
    server.start()
    yield f"redis-kv://127.0.0.1:{server.port}/0?prefix=state"
    server.stop()


@pytest.mark.parametrize("machine", ["sqlite-kv", "redis-kv"])
@pytest.mark.parametrize(
    ("release", "step"),
    [("released_python", "apply"), ("python_0_1_9", "restore"), ("python_0_1_13", "apply")],
)
def test_a_kill_leaves_the_old_store_for_the_old_release_or_the_new_one_that_it_refuses(
    machine: str, release: str, step: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    old = request.getfixturevalue(release)
    url = machine if machine == "sqlite-kv" else request.getfixturevalue("redis_kv")
    before, after = (in_memory(has_risen=has_risen).digest() for has_risen in (False, True))

    def run(python: str, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([python, STEPS, url, tmp_path, *words], capture_output=True, text=True, timeout=60)

    assert run(old, "fill").stdout == f"300 {before}\n"
    assert run(TODAY, "read").stdout == f"300 {before}\n"
    for kills in itertools.count(1):
        killed = run(TODAY, step, str(6 * kills))
        assert killed.returncode == -signal.SIGKILL, killed.stderr
        read = run(old, "read")
        if read.returncode:
            break
        assert (killed.stdout, read.stdout) == ("", f"300 {before}\n")
    assert kills > 2, "too few kills came before the commit"
    assert "IdentityError" in read.stderr
    assert "has format 2" in read.stderr
    assert run(TODAY, "read").stdout == f"304 {after}\n"


async def test_a_stopped_cluster_is_upgraded_and_then_uses_leases(
    python_0_1_13: str, redis_kv: str, tmp_path: Path
) -> None:
    machines = {"n1": "sqlite-kv", "n2": redis_kv, "n3": "kv"}
    with started(tmp_path, *(Release(python_0_1_13, machine) for machine in machines.values())) as cluster:

        async def restart(node_id: str, python: str) -> None:
            cluster.kill(node_id)
            start(cluster, node_id, Release(python, machines[node_id]))
            await cluster.serving()
            await cluster.agreed()
            await lead(cluster, node_id)

        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client:
            old = await client.kv_put("old", b"before")
        await stop_all(cluster)
        for node_id in ("n1", "n2"):
            start(cluster, node_id, Release(TODAY, machines[node_id]))
        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client:
            with pytest.raises(LevelTooLow, match=r"needs level 3 of kv/1.*n3 "):
                await client.lease_grant(60)
            start(cluster, "n3", Release(TODAY))

            async def can_expire() -> bool:
                try:
                    return bool(await client.kv_put("short", b"", ttl=1))
                except LevelTooLow:
                    return False

            await eventually(can_expire)
            lease = await client.lease_grant(600)
            new = await client.kv_put("old", b"after", lease=lease.id)

            # The node that misses these writes gets the lease in a snapshot.
            cluster.kill("n1")
            assert await client.kv_get("old")  # unlike a write, a read is repeated if the client was still using n1
            for number in range(250):
                await client.kv_put(f"more/{number % 5}", b"", lease=lease.id)
            cluster.start("n1")
            await restart("n2", TODAY)

            async def has_expired() -> bool:
                return await client.kv_get("short") is None

            await eventually(has_expired)
            for node in cluster.nodes.values():
                async with Client([node.listen], discover=False, timeout=30) as one:
                    found = await one.kv_range("old")
                assert found.records == (KeyRecord("old", b"after", new.revision, old.revision, 2, lease.id),)
            assert (await client.lease_revoke(lease.id)).deleted == 6
            assert [record.key for record in (await client.kv_range(KeyRange())).records] == ["serving"]
            await cluster.agreed()

        for node_id in ("n1", "n2"):
            await cluster.nodes[node_id].stop()
            start(cluster, node_id, Release(python_0_1_13, machines[node_id]))
            node = cluster.nodes[node_id]
            assert await asyncio.to_thread(node.process.wait, 60)
            assert "this code knows up to" in node.tail(5) or "has format 2" in node.tail(5)
