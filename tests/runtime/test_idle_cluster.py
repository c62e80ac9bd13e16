"""An idle cluster writes nothing to disk."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkit_core.services.level_raising import SETTLING_SECONDS
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.memory import MemoryLogStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time


class CountingStorage(MemoryLogStorage):
    """A log storage that records the durable writes of all nodes in the test."""

    writes: list[Any]

    def write(self, batch: LogBatch) -> None:
        self.writes.append(batch)
        super().write(batch)

    async def save_identity(self, identity: StoreIdentity) -> None:
        self.writes.append(identity)
        await super().save_identity(identity)


async def test_an_idle_cluster_writes_nothing_to_disk() -> None:
    writes: list[Any] = []
    storage = type("Counting", (CountingStorage,), {"writes": writes})
    async with memory_cluster(3, learners=["n4"], storage=storage) as cluster:
        leader = await cluster.leader()
        index = (await leader.write(Put("k", b"v"))).log_id.index
        await cluster.applied(index)
        await asyncio.sleep(SETTLING_SECONDS + 5)
        assert not [event for raft in cluster.rafts.values() for event in raft.events() if event.kind == "level"], (
            "a new cluster begins at the newest levels, and does not warn about older releases"
        )
        writes.clear()
        term = leader.metrics().value.current_term
        await asyncio.sleep(60)
        assert writes == []
        assert leader.metrics().value.current_term == term, "it was idle, not broken"
        await leader.write(Put("k", b"w"))
        assert writes, "the storage counts"
