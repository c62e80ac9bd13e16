"""A soak of ``freeze_gc``: ``python frozen_soak.py ROUNDS [KIND…]`` prints the allocated blocks after each round.

Each round freezes all objects at the worst moment, just before they become garbage. It needs a process of its own.
"""

import asyncio
import gc
import json
import sys
import tempfile
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from raftkit_core import Config, Node, Replicated, command, open_raft
from raftkit_core.network.memory import MemoryHub
from raftkit_core.node import services
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.log_id import index_of
from raftkit_core.util import collector
from raftkit_http import Client

CONFIG = Config(
    freeze_gc=True,
    max_in_snapshot_log_to_keep=0,
    purge_batch_size=1,
    heartbeat_interval_ms=20,
    leader_lease_ms=50,
    election_timeout_min_ms=60,
    election_timeout_max_ms=120,
)


@dataclass
class Order:
    tags: list[str]


class Shop(Replicated, run_on="leader"):
    orders: dict[int, Order]

    @command
    def fill(self, first: int) -> None:
        for key in range(first, first + 20):
            self.orders[key] = Order([f"tag {number}" for number in range(100)])

    @command
    def touch(self) -> None:
        self.orders[0].tags.reverse()


def opened(name, url, folder, **options):
    options = {"storage": "segments:log", "state_machine": Shop, "config": CONFIG} | options
    return open_raft(name, network=url.removesuffix(f"/{name}"), data_dir=folder, **options)


async def fill(raft):
    for first in range(0, 500, 20):
        await Shop(raft, timeout=60).fill(first)


async def connections(raft, url, folder):
    while True:
        async with AsyncExitStack() as stack:
            for _ in range(20):
                client = await stack.enter_async_context(Client([url]))
                await client.status()
            cycle = [[number] for number in range(20_000)]  # as the application may have for its requests
            cycle.append(cycle)
            gc.collect()
        yield


async def restores(raft, url, folder):
    hub = MemoryHub.named("soak")
    await fill(raft)
    async with opened("n2", "memory:soak/n2", folder / "n2") as learner:
        await raft.add_learner("n2", Node("memory:soak/n2"))
        while True:
            gc.collect()
            hub.isolate("n2", silent=False)
            await Shop(raft).touch()
            last = raft.metrics().value.applied_index
            raft.trigger().snapshot()
            await reached(raft, "snapshot", last)
            raft.trigger().purge_log(last)
            await reached(raft, "purged", last)
            hub.heal()
            await reached(learner, "snapshot", last)
            await Shop(raft).touch()
            await reached(learner, "last_applied", last + 1)  # so the leader has the response to its snapshot
            yield


async def reached(raft, metric, index):
    await raft.wait(60).metrics(lambda metrics: index_of(getattr(metrics, metric)) >= index)


async def groups(raft, url, folder):
    while True:
        with tempfile.TemporaryDirectory() as fresh:
            async with opened("n1", url, fresh, group="other") as group:
                await group.initialize({"n1": Node(url)})
                await fill(group)
                gc.collect()
        del group
        yield


async def soak(kind, rounds, folder):
    collector.SLOW_SECONDS = 0
    services.FROZEN_SWEEP_SECONDS = 0.02 if kind is connections else 3600
    url = "memory:soak/n1" if kind is restores else f"http://127.0.0.1:{free_ports(1)[0]}"
    blocks = []
    async with opened("n1", url, folder / "n1") as raft:
        await raft.initialize({"n1": Node(url)})
        steps = kind(raft, url, folder)
        for _ in range(rounds):
            await anext(steps)
            blocks.append(sys.getallocatedblocks())
        await steps.aclose()
    return blocks


KINDS = {kind.__name__: kind for kind in (connections, restores, groups)}

if __name__ == "__main__":
    for name in sys.argv[2:] or KINDS:
        with tempfile.TemporaryDirectory() as home:
            print(json.dumps(asyncio.run(soak(KINDS[name], int(sys.argv[1]), Path(home)))))
