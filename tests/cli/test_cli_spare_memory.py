"""A node returns memory after its work, not during it."""

import asyncio
import sys

import clean_commands
import pytest

from raftkit_cli.node.spare_memory import when_quiet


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


FROZEN_CYCLE = """
import asyncio, gc, weakref
from raftkit_cli.node.spare_memory import release
from raftkit_core.util.collector import COLLECTOR

class Connection:
    def __init__(self):
        self.itself = self

COLLECTOR.attach("a node", freeze=True)
connection = Connection()
gc.freeze()
connection = weakref.ref(connection)
asyncio.run(release())
print("left:", connection())
"""


@pytest.mark.slow
def test_releasing_frees_a_cycle_that_was_frozen_while_it_was_in_use(tmp_path) -> None:
    assert "left: None" in clean_commands.run(sys.executable, "-c", FROZEN_CYCLE, cwd=tmp_path, seconds=60)
