"""Locks of old and new clients while a cluster of 0.1.13 is upgraded."""

import asyncio
import os
from asyncio.subprocess import PIPE
from contextlib import aclosing, suppress

import pytest
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core.errors import LevelTooLow
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]

OLD_PROGRAM = """
import sys, threading
from raftkit_http import SyncClient
lost = threading.Event()
with SyncClient(sys.argv[1:], timeout=30) as client, client.lock("old", on_lost=lost.set):
    print("begins", flush=True)
    lost.wait(200)
    print("lost", client.list_places("lock/new").held, flush=True)
"""


async def test_locks_last_through_the_upgrade_and_eviction_waits_for_the_last_node(python_0_1_13, tmp_path):
    with started(tmp_path, Release(TODAY), Release(TODAY, "sqlite-kv"), Release(python_0_1_13)) as cluster:
        await cluster.serving()
        old = await asyncio.create_subprocess_exec(python_0_1_13, "-c", OLD_PROGRAM, *cluster.addresses, stdout=PIPE)
        try:
            assert await old.stdout.readline() == b"begins\n"
            async with Client(cluster.addresses, timeout=30) as client, client.lock("new"):
                await cluster.agreed()
                (holder,) = (await client.list_places("lock/old")).lines[0].holders
                for leader in ("n1", "n3", "n2"):
                    await lead(cluster, leader)
                    for address in cluster.addresses:
                        async with Client([address], discover=False, timeout=30) as one, one.lock("each"):
                            assert await one.lock("old").acquire(blocking=False) is None
                            async with aclosing((await one.list_and_watch("k/"))[1]) as changes:
                                written = await one.kv_put("k/a", b"")
                                assert (await anext(changes)).revision == written.revision
                            with pytest.raises(LevelTooLow):
                                await one.evict_session(holder.session)
                await cluster.agreed()
                await cluster.nodes["n3"].stop()
                start(cluster, "n3", Release(TODAY))

                async def is_evicted():
                    with suppress(LevelTooLow):
                        return await client.evict_session(holder.session) == 15

                await eventually(is_evicted)
                async with Client(cluster.addresses, timeout=30) as later, later.lock("old", wait=60):
                    assert await old.stdout.readline() == b"lost 1\n"
                    cluster.kill("n2")
                    cluster.start("n2")
                    await cluster.agreed()
                    shown = await later.list_places("lock/old", address=cluster.addresses[1])
                    assert shown.lines[0].holders[0].pid == os.getpid()
        finally:
            with suppress(ProcessLookupError):
                old.kill()
            await old.communicate()
