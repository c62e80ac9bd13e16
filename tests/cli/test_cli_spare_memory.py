"""A node returns memory after its work, not during it."""

from __future__ import annotations

import asyncio

import pytest

from raftkit_cli.node.spare_memory import release, when_quiet


@pytest.mark.virtual_time
async def test_memory_is_released_once_after_a_busy_minute() -> None:
    now = asyncio.get_running_loop().time
    began = now()
    released: list[int] = []

    async def note() -> None:
        released.append(round(now() - began))

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(when_quiet(note, lambda: min(now() - began, 60), lambda: 0), 600)
    assert released == [70]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("needed_seconds", "expected"), [(35, [10, 20, 30, 40]), (1000, list(range(10, 100, 10)))])
async def test_memory_that_grew_without_work_is_released_until_it_is_back_or_proves_needed(
    needed_seconds: int, expected: list[int]
) -> None:
    now = asyncio.get_running_loop().time
    began = now()
    released: list[int] = []

    async def note() -> None:
        released.append(round(now() - began))

    def memory_bytes() -> int:
        is_returned = any(at > needed_seconds for at in released)
        return 2**26 if now() == began or is_returned else 2**28

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(when_quiet(note, lambda: 0, memory_bytes), 600)
    assert released == expected


async def test_releasing_works_on_this_system() -> None:
    await release()
