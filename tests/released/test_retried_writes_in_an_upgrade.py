"""``retry_writes`` hides the failovers of a rolling upgrade."""

import asyncio
from functools import partial

import pytest
from mixed_cluster import KEYS, TODAY, Release, lead, start, started
from old_version import NEWEST
from waiting import eventually
from writers import Writers

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", [NEWEST])
@pytest.mark.thorough
async def test_writes_survive_old_and_new_leaders(old_python, tmp_path):
    old = Release(old_python)
    with started(tmp_path, old, old, old) as cluster:
        await cluster.serving()
        async with Client(cluster.addresses, timeout=60, retry_writes=True) as client:
            writers = Writers(partial(client.kv_put, value=b"", if_revision=0), at_least=1)

            async def progress():
                enough = len(writers.written) + 50
                await eventually(lambda: len(writers.written) > enough)

            async with asyncio.TaskGroup() as tasks:
                for number in range(8):
                    tasks.create_task(writers.run(number))
                for _ in ("old", "new"):
                    await lead(cluster, "n1")
                    await progress()
                    cluster.kill("n1")
                    await progress()
                    start(cluster, "n1", Release(TODAY))
                    await cluster.serving()
                writers.may_stop.set()
            assert writers.errors == []
            assert {each.key: each.revision for each in await client.kv_list("w", limit=KEYS)} == writers.written
