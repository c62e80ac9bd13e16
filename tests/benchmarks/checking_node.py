"""``raftkit``, whose node runs one phase of its background check again and again, for ``bench_file_checks.py``.

The signal ``SIGRTMIN + n`` selects ``PHASES[n]``. The checks and their pauses are the node's own. A phase that is not
selected stops between two steps, and later goes on from there.
"""

import asyncio
import json
import runpy
import signal
from pathlib import Path

from raftkit_core.services.damage.checks import check_snapshot, unreadable_entries
from raftkit_core.services.damage.repair import Repair

PHASES = ("no check", "snapshot", "segment files", "entries")


async def check_on_demand(repair: Repair) -> None:
    """Replaces the daily check. At each signal, it saves the number of steps that each phase has made."""
    core = repair._core
    selected = {phase: asyncio.Event() for phase in PHASES}
    steps = dict.fromkeys(PHASES, 0)

    def select(phase: str) -> None:
        for event in selected.values():
            event.clear()
        selected[phase].set()
        Path(f"{repair._id}.steps").write_text(json.dumps(steps))

    async def check_entries(pause):
        async for _, error in unreadable_entries(core, pause):
            raise error

    async def repeat(phase, check):
        async def pause():
            steps[phase] += 1
            await repair._pause()
            await selected[phase].wait()

        while True:
            await repair._pause()
            await selected[phase].wait()
            await check(pause)

    for number, phase in enumerate(PHASES):
        asyncio.get_running_loop().add_signal_handler(signal.SIGRTMIN + number, select, phase)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(repeat("snapshot", lambda pause: check_snapshot(core, repair._snapshots, pause)))
        tasks.create_task(repeat("segment files", core.writer.storage.check_files))
        tasks.create_task(repeat("entries", check_entries))


if __name__ == "__main__":
    assert hasattr(Repair, "_check_regularly")
    Repair._check_regularly = check_on_demand
    runpy.run_module("raftkit_cli", run_name="__main__")
