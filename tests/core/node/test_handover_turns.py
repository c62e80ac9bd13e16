"""The groups of one address take turns to transfer their leadership when they stop."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkit_core.config import Config
from raftkit_core.node.services import CONCURRENT_TRANSFERS_MAX, _transfer_leadership
from raftkit_core.node.sigterm import SIGTERM_LIMIT_SECONDS

pytestmark = pytest.mark.virtual_time

TRANSFER_SECONDS = 0.7
"""As on a busy machine."""


class Transfers:
    def __init__(self):
        self.running = 0
        self.most = 0

    async def transfer_leader(self, timeout, preparing):
        self.running += 1
        self.most = max(self.most, self.running)
        await asyncio.sleep(TRANSFER_SECONDS)
        self.running -= 1


async def stop_leaders(count):
    engine = SimpleNamespace(
        is_leader=True, config=SimpleNamespace(id="n1"), effective=SimpleNamespace(voter_ids=["n1", "n2"])
    )
    core = SimpleNamespace(engine=engine, fatal=None, config=Config())
    transfers = Transfers()
    network = object()
    assert all(await asyncio.gather(*(_transfer_leadership(core, transfers, network) for _ in range(count))))
    return transfers


async def test_a_hundred_groups_keep_to_their_turns():
    assert (await stop_leaders(100)).most == CONCURRENT_TRANSFERS_MAX


async def test_a_thousand_groups_leave_time_to_close():
    async with asyncio.timeout(0.6 * SIGTERM_LIMIT_SECONDS):
        await stop_leaders(1000)
