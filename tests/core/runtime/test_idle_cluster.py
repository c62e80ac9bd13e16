"""An idle cluster writes nothing to disk, and costs less with slower heartbeats."""

import asyncio
from typing import Any

import pytest

from raftkit_core import Config
from raftkit_core.requests.forwarding import Forwarder
from raftkit_core.services.level_raising import SETTLING_SECONDS
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.memory import MemoryLogStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time

TIMERS = ("heartbeat_interval_ms", "leader_lease_ms", "election_timeout_min_ms", "election_timeout_max_ms")
SLOW = Config(max_state_bytes=10**9, **{name: getattr(Config(), name) * 20 for name in TIMERS})


class CountingStorage(MemoryLogStorage):
    """A log storage that records the durable writes of all nodes in the test."""

    writes: list[Any]

    def write(self, batch: LogBatch) -> None:
        self.writes.append(batch)
        super().write(batch)

    async def save_identity(self, identity: StoreIdentity) -> None:
        self.writes.append(identity)
        await super().save_identity(identity)


@pytest.mark.slow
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


@pytest.mark.slow
async def test_with_slow_heartbeats_an_idle_cluster_checks_its_members_as_much_less_often(monkeypatch) -> None:
    asked: list[str] = []
    ask = Forwarder.ask

    def counted(self, node, operation, *arguments):
        if node != self._core.engine.config.id:
            asked.append(type(operation).__name__)
        return ask(self, node, operation, *arguments)

    monkeypatch.setattr(Forwarder, "ask", counted)
    async with memory_cluster(3, config=SLOW) as cluster:
        leader = await cluster.leader(timeout=100)
        await asyncio.sleep(10)
        asked.clear()
        await asyncio.sleep(200)
        assert 2 * 9 <= asked.count("CompareState") <= 2 * 11, "two followers, every 20 s"
        assert 2 <= asked.count("MeasureSpace") <= 2 * 3, "two followers, every 100 s"
        for _ in range(3):
            asked.clear()
            await leader.write(Put("k", b"v"))
            await asyncio.sleep(1.5)
            assert {"CompareState", "MeasureSpace"} <= set(asked)


async def test_with_slow_heartbeats_no_task_of_an_idle_node_wakes_up_often(monkeypatch) -> None:
    loop, timers = asyncio.get_running_loop(), []
    call_at = loop.call_at

    def counted(when, *arguments, **options):
        timers.append(when)
        return call_at(when, *arguments, **options)

    async with memory_cluster(3, config=SLOW) as cluster:
        await cluster.leader(timeout=100)
        await asyncio.sleep(10)
        monkeypatch.setattr(loop, "call_at", counted)
        await asyncio.sleep(100)
        assert 0.2 < len(timers) / 3 / 100 < 1.5, "timers of a node in a second"


@pytest.mark.parametrize("phase", [0.0, 0.7, 1.4])
@pytest.mark.slow
async def test_with_slow_heartbeats_a_key_still_expires_on_time(phase) -> None:
    async with memory_cluster(3, config=SLOW) as cluster:
        leader = await cluster.leader(timeout=100)
        await asyncio.sleep(10 + phase)
        await leader.kv_put("k", b"v", ttl=1)
        await asyncio.sleep(0.9)
        assert await leader.kv_get("k") is not None
        await asyncio.sleep(0.3)
        assert await leader.kv_get("k") is None
