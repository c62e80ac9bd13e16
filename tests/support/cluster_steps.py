"""Shared by tests of whole clusters: the names of three nodes, both leader-id modes, writers."""

import asyncio
from typing import Any

import pytest

from raftkit_core.config import Config, SnapshotPolicy
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import MemoryCluster
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import AppendEntriesRequest

ALL = ("n1", "n2", "n3")

both_modes = pytest.mark.parametrize("single", [False, True], ids=["default", "single_term_leader"])
"""For tests whose result depends on how votes compare; with ``mode``."""

EAGER = Config(snapshot_policy=SnapshotPolicy.LogsSinceLast(50), max_in_snapshot_log_to_keep=2, purge_batch_size=1)
"""Snapshots every 50 entries; two entries before a snapshot are kept."""
ON_REQUEST = Config(snapshot_policy=SnapshotPolicy.Never(), max_in_snapshot_log_to_keep=0, purge_batch_size=1)
"""No snapshot is built until one is requested; then the whole log is purged."""


def mode(single: bool, **settings: Any) -> Config:
    return Config(single_term_leader=single, **settings)


def names(numbers: str) -> list[NodeId]:
    """``names("12")`` is n1 and n2."""
    return [f"n{number}" for number in numbers]


def others(leader: Raft) -> list[str]:
    return [node_id for node_id in ALL if node_id != leader.id]


def last_index(raft: Raft) -> int:
    return raft.metrics().value.last_log_index or 0


async def six_writers(leader: Raft) -> None:
    """Each client writes a hundred times, every time to a new key."""

    async def writer(name: str) -> None:
        for number in range(100):
            await leader.client_write(Put(f"{name}/{number}", b"v"))

    await asyncio.gather(*(writer(f"w{number}") for number in range(6)))


async def write(raft: Raft, count: int, tag: str = "k", size: int = 1) -> int:
    """Write one after the other to the leader; gives the last log index."""
    index = 0
    for number in range(count):
        index = (await raft.client_write(Put(f"{tag}{number}", b"v" * size))).log_id.index
    return index


async def write_through_any(cluster: MemoryCluster, count: int, tag: str = "k") -> int:
    """Write one after the other through the first node, whoever leads; gives the last log index."""
    raft = next(iter(cluster.rafts.values()))
    index = 0
    for number in range(count):
        index = (await raft.write(Put(f"{tag}{number}", b"v"), timeout=20)).log_id.index
    return index


async def write_together(raft: Raft, count: int, tag: str = "k") -> LogId:
    """Write ``count`` entries at once; gives the last log id."""
    written = await raft.client_write_many([Put(f"{tag}{number}", b"v") for number in range(count)], timeout=30)
    failed = [result for result in written if isinstance(result, BaseException)]
    assert not failed, failed
    last = written[-1]
    assert not isinstance(last, BaseException)
    return last.log_id


async def snapshot(raft: Raft) -> None:
    """Build a snapshot of everything applied, and wait until it is published."""
    raft.trigger().snapshot()
    await raft.wait(10).metrics(lambda m: m.snapshot is not None and m.snapshot == m.last_applied, "a snapshot")


def sizes_of_appends(cluster: MemoryCluster) -> list[int]:
    """The number of entries of each append that ``n2`` is sent from here on."""
    sent: list[int] = []

    def look(_src: str, dst: str, _kind: str, message: Any) -> None:
        if isinstance(message, AppendEntriesRequest) and message.entries and dst == "n2":
            sent.append(len(message.entries))

    cluster.hub.pre_hook = look
    return sent
