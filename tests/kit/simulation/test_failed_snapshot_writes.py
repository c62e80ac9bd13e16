"""The judge lets a node stop when a received snapshot cannot be published, but not when one of its own cannot."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkit_core.errors import StorageFull
from raftkit_core.testing.simulation import sim_disk


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_received", [False, True])
async def test_only_a_received_snapshot_counts_as_a_failed_write(monkeypatch, is_received):
    monkeypatch.setattr(sim_disk, "_check_container", lambda meta, data: meta)
    disk = sim_disk.SimDisk()
    monkeypatch.setattr(disk, "_apply", lambda parts: None)
    disk.full = True
    publishing = sim_disk.SimSink(disk, "s", b"", disk.life).publish(SimpleNamespace(snapshot_id="s", last_log_id=None))
    with pytest.raises(StorageFull):
        await (asyncio.create_task(publishing) if is_received else publishing)
    assert (disk.failed is not None) == is_received
