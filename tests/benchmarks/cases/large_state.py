"""Three durable nodes with many keys in ``kv``: memory, a restart, and writes while a snapshot is built."""

import asyncio
import os
import time

from ..cluster import Program, leader_of
from ..embedded_node import STEADY_RATE, embedded_nodes
from ..measure import Pace, Row, figure, resident_mib


async def large_state(pace: Pace) -> list[Row]:
    keys = f"{pace.keys:,} keys"
    async with embedded_nodes(pace.storage, "kv") as programs:
        await (await leader_of(programs)).ask("fill", keys=pace.keys)
        for program in programs:
            await program.ask("read")
        leader = await leader_of(programs)
        follower = next(program for program in programs if program is not leader)
        rows = [figure(f"memory of a node with {keys}", "MiB", resident_mib([follower.process.pid]))]
        rows.append(
            figure(f"from the start of a killed node with {keys} to its first read", "s", await _restart(follower))
        )

        await asyncio.to_thread(os.sync)  # what the filling left for the disk is no part of the next figures
        leader = await leader_of(programs)
        for when, snapshot in (("", False), (", during a snapshot", True)):
            found = await leader.ask("write_steadily", seconds=2 * pace.seconds, snapshot=snapshot)
            what = f"{STEADY_RATE} writes a second with {keys}{when}"
            rows += [figure(f"{what}: {name}", "ms", found[name]) for name in ("p99", "slowest")]
    return rows


async def _restart(program: Program) -> float:
    await program.kill()
    began = time.perf_counter()
    await program.start()
    await program.ask("read")
    return time.perf_counter() - began
