"""CPU time relative to the previous release, for work that cannot be cut into short turns: both do it at once."""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

from ..cluster import Program, leader_of, raftkit_servers
from ..measure import Pace, Row, cpu_seconds, share_of_a_core
from .groups import hosts, open_groups, settle
from .many_keys import keys_nodes
from .previous_release import previous_release, ratios

Programs = tuple[Program, ...]
Releases = list[dict[str, str]]


async def sizes(pace: Pace) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        releases = [{}, previous_release(Path(folder))]
        turns = [await _idle_in_both_orders(releases, pace) | await _keys(releases, pace) for _ in range(pace.runs)]
    return ratios(turns)


async def _idle_in_both_orders(releases: Releases, pace: Pace) -> dict[str, float]:
    """The groups that open first are older, so other periodic work falls into the measurement. With one order, a
    release can cost a quarter more than itself."""
    forward, backward = await _idle(releases, pace), await _idle(releases[::-1], pace)
    return {what: (forward[what] / backward[what]) ** 0.5 for what in forward}


async def _idle(releases: Releases, pace: Pace) -> dict[str, float]:
    count = pace.many // 20  # both releases together have as many groups as the case groups
    async with AsyncExitStack() as stack:
        starts = [raftkit_servers("--storage", pace.storage, environment=each) for each in releases]
        servers = [await stack.enter_async_context(start) for start in starts]
        both = []
        for release in releases:  # one after the other, because two cores could not open twice as many in time
            both.append(await stack.enter_async_context(hosts(pace.storage, 1, release)))
            await open_groups(both[-1], count)
        await asyncio.gather(*(settle(each, 1, pace) for each in both))
        groups, ours, theirs = await asyncio.gather(
            _ratio(both, lambda _: asyncio.sleep(pace.idle_seconds / 2)),
            *(share_of_a_core(each.pids, pace.idle_seconds / 2) for each in servers),
        )
    return {"an idle node": ours / theirs, f"{count} idle groups": groups}


async def _keys(releases: Releases, pace: Pace) -> dict[str, float]:
    keys, leases = pace.keys // 5, pace.keys // 50

    async def restart(programs: Programs) -> float:
        leader = await leader_of(programs)
        follower = next(program for program in programs if program is not leader)
        await follower.kill()
        await follower.start()
        await follower.ask("read")
        return cpu_seconds([follower.process.pid])

    async def expire(programs: Programs) -> None:
        await _ask(programs, "fill", first=0, count=leases, ttl=4 + leases / 2000)  # longer than the granting
        await _ask(programs, "await_expiry", count=leases)

    found = {}
    async with AsyncExitStack() as stack:
        both = [await stack.enter_async_context(keys_nodes(pace.storage, "kv", each)) for each in releases]
        await asyncio.gather(*(_ask(each, "read") for each in both))
        found[f"{leases:,} leases with a key each are granted and expire"] = await _ratio(both, expire)
        found[f"{keys:,} keys are written"] = await _ratio(both, lambda each: _ask(each, "fill", first=0, count=keys))
        ours, theirs = await asyncio.gather(*map(restart, both))
        found[f"a killed node with {keys:,} keys restarts"] = ours / theirs
        found[f"a prefix with {keys:,} keys is deleted"] = await _ratio(
            both, lambda each: _ask(each, "delete_prefix", count=keys)
        )
    return found


async def _ask(programs: Programs, method: str, **arguments: float) -> None:
    """Have the leader run ``method``, and wait until all nodes have applied its writes."""
    await (await leader_of(programs)).ask(method, **arguments)
    for program in programs:
        await program.ask("read")


async def _ratio(both: list[Programs], work: Callable[[Programs], Awaitable[None]]) -> float:
    async def cost(programs: Programs) -> float:
        pids = [program.process.pid for program in programs]
        before = cpu_seconds(pids)
        await work(programs)
        return cpu_seconds(pids) - before

    ours, theirs = await asyncio.gather(*map(cost, both))
    return ours / theirs
