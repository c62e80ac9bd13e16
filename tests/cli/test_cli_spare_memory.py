"""A node returns memory after its work, not during it."""

from __future__ import annotations

import asyncio

import pytest

from raftkit_cli.spare_memory import release, when_quiet


@pytest.mark.virtual_time
async def test_memory_is_released_once_after_a_busy_minute() -> None:
    now = asyncio.get_running_loop().time
    began = now()
    released: list[int] = []

    async def note() -> None:
        released.append(round(now() - began))

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(when_quiet(note, lambda: min(now() - began, 60)), 600)
    assert released == [70]


async def test_releasing_works_on_this_system() -> None:
    await release()
