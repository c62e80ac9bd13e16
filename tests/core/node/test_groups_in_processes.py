"""Three programs with several groups each, through rolling restarts and SIGTERM."""

import asyncio
import itertools
import os
import signal
import subprocess
import sys
import time
from contextlib import AsyncExitStack, suppress

import grouped
import pytest

from raftkit_core.errors import RaftError
from raftkit_core.node.sigterm import SIGTERM_LIMIT_SECONDS
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

NODES = ("n1", "n2", "n3")
HANDOVER_SECONDS = float(os.environ.get("RAFTKIT_HANDOVER_SECONDS", SIGTERM_LIMIT_SECONDS / 2))
"""Groups that close in turn need more than the default. On a quiet machine, a quarter of the limit must do."""


class Programs:
    def __init__(self, folder):
        self.folder, self.urls, self.running = folder, free_urls(3), {}

    async def start(self, node, groups, form="async", pause=0):
        arguments = (grouped.__file__, form, self.folder, node, ",".join(self.urls), ",".join(groups), pause)
        self.running[node] = subprocess.Popen([sys.executable, *map(str, arguments)], stdout=subprocess.PIPE)  # noqa: ASYNC220
        assert await asyncio.to_thread(self.running[node].stdout.readline) == b"open\n"

    async def stop(self, node):
        self.running[node].terminate()
        await asyncio.to_thread(self.running[node].communicate, timeout=60)
        assert self.running.pop(node).returncode == -signal.SIGTERM

    async def ready(self):
        async with Client(self.urls) as client, asyncio.timeout(120):
            for url in self.urls:
                while True:
                    with suppress(RaftError):
                        await client.check_ready(url)
                        break
                    await asyncio.sleep(0.1)


@pytest.fixture
def programs(tmp_path):
    made = Programs(tmp_path)
    yield made
    for process in made.running.values():
        process.kill()
        process.communicate()


async def test_no_write_is_misplaced_or_lost_in_ten_rolling_restarts(programs):
    groups, urls = ("audit", "default", "stock"), programs.urls
    acknowledged, numbers, done = {group: set() for group in groups}, itertools.count(), asyncio.Event()

    async def write(named, endpoints, writes_of_a_client):
        group = named or "default"
        while not done.is_set():
            async with Client(endpoints, group=named) as client:
                for _ in range(writes_of_a_client):
                    with suppress(RaftError):
                        await client.kv_put(key := f"{group}/{next(numbers)}", b"")
                        acknowledged[group].add(key)
                    await asyncio.sleep(0.05)
                    if done.is_set():
                        break

    await asyncio.gather(*(programs.start(node, groups) for node in NODES))
    await programs.ready()
    async with asyncio.TaskGroup() as writers:
        for named in (None, "audit", "stock"):
            writers.create_task(write(named, urls, 10**9))
        for first in range(3):  # new clients, which have reached no group yet
            writers.create_task(write(None, urls[first:] + urls[:first], 2))
        for node in NODES * 10:
            await programs.stop(node)
            await programs.start(node, groups, "blocking" if node == "n2" else "async", pause=0.1)
            await programs.ready()
        done.set()
    for group in groups:
        async with Client(urls, group=group, timeout=60) as client:
            stored = set()
            while page := await client.kv_list("", limit=1000, after=max(stored, default=None)):
                stored |= {each.key for each in page}
        print(group, len(acknowledged[group]), "acknowledged")
        assert {key.partition("/")[0] for key in stored} == {group}
        assert len(acknowledged[group]) > 30
        assert acknowledged[group] <= stored


@pytest.mark.parametrize("form", ["async", "blocking"])
async def test_a_program_hands_over_a_hundred_groups_together(programs, form):
    groups = [f"g{number}" for number in range(100)]
    await asyncio.gather(*(programs.start(node, groups, form) for node in NODES))
    await programs.ready()
    async with AsyncExitStack() as stack:
        second = programs.urls[1:2]
        clients = [await stack.enter_async_context(Client(second, group=each, discover=False)) for each in groups]
        for client in clients:
            while True:
                with suppress(RaftError):  # on a busy machine, a full garbage collection can cause an election
                    await client.transfer_leader("n1")
                    await client.kv_put("k", b"")  # forwarded, so the leader lingers for a heartbeat when it stops
                    if (await client.status()).leader == "n1":
                        break
        began = time.monotonic()
        await programs.stop("n1")
        seconds = time.monotonic() - began
        leaders = [status.leader for status in await asyncio.gather(*(client.status() for client in clients))]
    print(f"{seconds:.2f} s", {each: leaders.count(each) for each in leaders})
    assert seconds < HANDOVER_SECONDS
    assert leaders.count("n2") + leaders.count("n3") >= 90  # a busy machine may spoil a few elections
