"""A transfer that makes progress outlasts its timeout, on real sockets."""

import asyncio

import pytest
from narrow_proxy import NarrowProxy
from peer_pairs import AMPLE, LEADER, MIB, VOTE, append, make_factory, pair

from raftkit_core.testing.recording_service import BytesSource
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Node, StoredMembership
from raftkit_core.types.messages import InstallSnapshotRequest
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_http.peer import snapshots

pytestmark = [pytest.mark.real_io, pytest.mark.slow]

TIMEOUT = 1.5


async def appends(network):
    await asyncio.gather(*(network.append_entries(append(0, bytes(size)), TIMEOUT) for size in (MIB // 2, 1)))


async def snapshot(network):
    meta = SnapshotMeta(LogId(LEADER, 9), StoredMembership(), "ab-1", 0, MIB // 2, "")
    await network.install_snapshot(InstallSnapshotRequest(VOTE, meta), BytesSource(meta, bytes(MIB // 2), MIB), TIMEOUT)


@pytest.mark.parametrize("send", [appends, snapshot])
@pytest.mark.thorough(unless="appends")
async def test_a_transfer_may_take_longer_than_its_timeout(send, monkeypatch):
    monkeypatch.setattr(snapshots, "KEEPALIVE_INTERVAL", 0.2)
    async with pair() as p:
        proxy, factory = NarrowProxy(p.target.server.port, MIB // 5), make_factory()
        async with proxy.listening() as url:
            try:
                network = factory.connect("n2", Node(url), p.caller)
                await network.append_entries(append(0), AMPLE)
                await send(network)
            finally:
                await factory.close()
        assert MIB / 2 < proxy.carried < 0.6 * MIB
