"""The ticker does not drift, on any event loop."""

import asyncio
from typing import Any

import pytest
from misuse import block

from raftkit_core.runtime.ticker import Ticker


def ticking(period, ticks, rest=0.0):
    def ticked():
        ticks.append(asyncio.get_running_loop().time())
        ticker.arm(rest)

    ticker = Ticker(period, 0.25, ticked, lambda seconds: None, pytest.fail)
    ticker.arm()
    return ticker


@pytest.mark.virtual_time
async def test_a_rest_skips_ticks_until_the_ticker_is_armed_again() -> None:
    ticks: list[float] = []
    ticker = ticking(0.02, ticks, rest=0.09)
    await asyncio.sleep(0.23)
    assert ticker.is_idle
    ticker.arm()
    await asyncio.sleep(0.05)
    ticker.stop()
    assert ticks == pytest.approx([0.025, 0.125, 0.225, 0.245])


@pytest.mark.virtual_time
async def test_ticks_do_not_drift() -> None:
    ticks: list[float] = []
    period = 0.1 / 3
    await asyncio.sleep(0.7)
    ticker = ticking(period, ticks)
    await asyncio.sleep(100)
    ticker.stop()
    assert len(ticks) in (2999, 3000)
    assert all(abs(at - (n + 21.25) * period) < 1e-6 for n, at in enumerate(ticks))


@pytest.mark.virtual_time
async def test_late_ticks_are_skipped() -> None:
    ticks: list[float] = []
    ticker = ticking(0.02, ticks)
    await asyncio.sleep(0.1)
    count = len(ticks)
    block(5.0)
    await asyncio.sleep(0.05)
    ticker.stop()
    assert len(ticks) - count <= 4


async def test_the_ticker_works_with_timer_handles_that_do_not_say_when_they_are_due(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The timer handles of uvloop have no ``when``."""
    loop = asyncio.get_running_loop()
    original = loop.call_at

    class Bare:
        def __init__(self, handle: asyncio.TimerHandle) -> None:
            self.cancel = handle.cancel

    def call_at(when: float, callback: Any, *arguments: Any, **more: Any) -> Any:
        handle = original(when, callback, *arguments, **more)
        return Bare(handle) if getattr(callback, "__qualname__", "") == "Ticker._tick" else handle

    monkeypatch.setattr(loop, "call_at", call_at)
    ticked = asyncio.Event()
    late: list[float] = []
    ticker = Ticker(0.001, 0, ticked.set, late.append, pytest.fail)
    ticker.arm()
    await asyncio.wait_for(ticked.wait(), 5)
    ticker.stop()
    assert late[0] > -0.001
