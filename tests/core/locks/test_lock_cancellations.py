"""aiohttp drops a cancellation that coincides with its own timeout, for example after the process was paused. Lock
blocks and sessions must still end."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from raftkit_core.errors import LockLost, Unreachable
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Request:
    """A request that is never answered. It turns the first cancellation into an error, as aiohttp can."""

    def __init__(self) -> None:
        self._has_dropped = False

    async def __call__(self, *arguments: Any) -> None:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            if self._has_dropped:
                raise
            self._has_dropped = True
            asyncio.current_task().uncancel()
        raise Unreachable("no answer in time")


async def test_a_lost_block_is_cancelled_again() -> None:
    async with memory_cluster(3) as cluster:
        request = Request()

        async def hold() -> None:
            async with cluster.raft("n2").lock("report"):
                cluster.hub.isolate("n2")
                while True:
                    with suppress(Unreachable):
                        await request()

        holding = asyncio.create_task(hold())
        await asyncio.sleep(14.5)
        assert isinstance(holding.exception(), LockLost)


async def test_a_session_closes_during_a_keep_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(1) as cluster:
        session = await (await cluster.leader()).open_session(ttl=15)
        monkeypatch.setattr(session, "_send_keep_alive", Request())
        await asyncio.sleep(6)
        await asyncio.wait_for(session.close(), 5)


async def test_a_registration_can_be_released_while_it_registers_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(3) as cluster, asyncio.timeout(30), cluster.raft("n2").register("web", b"me"):
        monkeypatch.setattr(cluster.raft("n2")._place_keeper(), "enter", Request())
        cluster.hub.isolate("n2")
        await asyncio.sleep(20)
