"""1,000 clients with ``retry_writes`` start within 20 seconds and keep writing, while the leader is killed.

``RETRY_WRITES=0`` runs the control, whose writes may fail. ``SECONDS_TO_START`` makes the start steeper.
"""

import asyncio
import os
import time
from collections import Counter

import pytest
from real_cluster import real_cluster

from raftkit_core.errors import RaftError
from raftkit_http import Client
from suites.client_simulation.test_retried_writes import Tally

pytestmark = [pytest.mark.soak, pytest.mark.timeout(300)]

CLIENTS = 1000
WRITES = 10
RETRIES = os.environ.get("RETRY_WRITES") != "0"
SECONDS_TO_START = float(os.environ.get("SECONDS_TO_START", "20"))


async def test_starting_clients_get_no_error(tmp_path, monkeypatch, pytestconfig):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, pytestconfig.getini("pythonpath"))))
    errors = Counter()
    seconds = {}

    async def use(urls, first):
        await asyncio.sleep(SECONDS_TO_START * first / CLIENTS)
        async with Client(urls, timeout=15, retry_writes=RETRIES) as own:
            for number in range(first * WRITES, (first + 1) * WRITES):
                began = time.monotonic()
                try:
                    await Tally(own).add(number)
                    seconds[number] = time.monotonic() - began
                except RaftError as error:
                    errors[error.code] += 1
                await asyncio.sleep(2)

    async with real_cluster(tmp_path, f'[state_machine]\nname = "import:{Tally.__module__}:Tally"\n') as cluster:
        urls = list(cluster.urls.values())
        async with Client(urls, timeout=60) as client:
            for name in cluster.urls:
                await cluster.caught_up(client, name)
            async with asyncio.TaskGroup() as tasks:
                for first in range(CLIENTS):
                    tasks.create_task(use(urls, first))
                await asyncio.sleep(0.75 * SECONDS_TO_START)
                cluster.kill((await client.status()).leader)
            counts = await Tally(client).counts()
    print(f"{len(seconds)} writes, the longest in {max(seconds.values()):.1f} s; errors: {dict(errors)}")
    assert set(counts.values()) == {1}
    assert counts.keys() >= seconds.keys()
    assert not (RETRIES and errors)
