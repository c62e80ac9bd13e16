"""An error of a plugin's optional method is logged once and shown by health, and the node goes on."""

import asyncio

import pytest
from counting import Add, Counter

from raftkit_core import Config
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.errors import OutcomeUnknown
from raftkit_core.network.lanes import LaneNetwork
from raftkit_core.runtime.plugin_errors import SHOWN_SECONDS
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster

pytestmark = pytest.mark.virtual_time


def fail(*_):
    raise ValueError("a secret")


async def health(cluster):
    statuses = {name: await raft.status() for name, raft in cluster.rafts.items()}
    return verdict(ClusterStatus(statuses["n1"], statuses, {}))


async def work(cluster):
    for _ in range(4):
        await cluster.rafts["n1"].write(Add(1))
        cluster.rafts["n1"].trigger().snapshot()
        await asyncio.sleep(1)


@pytest.mark.parametrize(
    ("owner", "method", "is_polled"),
    [
        (Counter, "digest", True),
        (Counter, "measure_state_bytes", True),
        (MemoryLogStorage, "info", False),
        (MemoryLogStorage, "overhead_bytes", False),
        (MemorySnapshotStorage, "free_bytes", False),
    ],
)
@pytest.mark.slow
async def test_a_failing_method_is_logged_once_and_shown_while_it_fails(owner, method, is_polled, monkeypatch, caplog):
    async with memory_cluster(2, machine=Counter, config=Config(max_state_bytes=1 << 20)) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, fail, raising=False)
            await work(cluster)
            state, sentence = await health(cluster)
        assert state == "degraded"
        assert f"on n1, {owner.__name__}.{method} raises ValueError, so " in sentence
        assert "secret" not in sentence
        [warning] = [each for each in caplog.records if each.getMessage().startswith("node n1: ")]
        assert (warning.levelname, warning.exc_info[0]) == ("WARNING", ValueError)
        await work(cluster)
        await asyncio.sleep(0 if is_polled else SHOWN_SECONDS)
        assert (await health(cluster))[0] == "healthy"


async def test_a_status_with_a_failing_digest_names_it(monkeypatch):
    async with memory_cluster(1, machine=Counter) as cluster:
        raft = await cluster.leader()
        monkeypatch.setattr(Counter, "digest", fail)
        status = await raft.status(digest=True)
        assert status.digest is None
        assert "Counter.digest raises ValueError" in status.failing_methods[0]
        monkeypatch.undo()
        assert (await raft.status(digest=True)).failing_methods == []


async def test_a_transport_that_raises_its_own_error_leaves_the_outcome_unknown(monkeypatch):
    async with memory_cluster(2, machine=Counter) as cluster:
        monkeypatch.setattr(LaneNetwork, "forward", fail)
        with pytest.raises(OutcomeUnknown):
            await cluster.rafts["n2"].write(Add(1))
        assert ".forward raises ValueError" in (await health(cluster))[1]
