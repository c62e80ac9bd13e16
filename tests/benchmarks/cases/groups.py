"""Many idle Raft groups: each of three processes has a node of every group, with its own log, at one address."""

import asyncio
import gc
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftkit_core import Config, Node, Raft, ServerState, load_plugins, open_raft

from ..cluster import Program, addresses, answer_requests, running
from ..measure import Pace, Row, figure, resident_mib, share_of_a_core

GROUPS_PER_FACTOR = 50
"""The timers of the larger number of groups grow with that number: with the defaults they would need many cores."""
SETTLE_SECONDS = 3
TRANSFER_SECONDS = 5
SECONDS_MAX = 300


async def idle_groups(pace: Pace) -> list[Row]:
    sizes = ((pace.many // 10, 1), (pace.many, max(1, pace.many // GROUPS_PER_FACTOR)))
    return [row for count, factor in sizes for row in await _idle(count, factor, pace)]


async def _idle(count: int, factor: int, pace: Pace) -> list[Row]:
    async with hosts(pace.storage, factor) as programs:
        began = time.monotonic()
        await open_groups(programs, count)
        took = time.monotonic() - began
        await settle(programs, factor, pace)
        before = await _leaders(programs)
        pids = [program.process.pid for program in programs]
        share = await share_of_a_core(pids, pace.idle_seconds)
        kept = len(before & await _leaders(programs))
        what = f"{count:,} idle groups" + (f", timers {factor} times as long" if factor > 1 else "")
        return [
            figure(f"{what}: from opening all at once until all are led", "s", took),
            figure(f"{what}: CPU of a process", "% of a core", share),
            figure(f"{what}: memory of a process", "MiB", resident_mib(pids) / len(pids)),
            figure(f"{what}: groups that kept their leader", "groups", kept),
        ]


@asynccontextmanager
async def hosts(
    storage: str, factor: int, environment: dict[str, str] | None = None
) -> AsyncIterator[tuple[Program, ...]]:
    """``factor`` multiplies the heartbeat interval, the lease and the election timeouts."""
    members = addresses()
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        common = {"members": members, "folder": folder, "factor": factor, "storage": storage}
        async with running(*(Program("cases.groups", environment, node_id=name, **common) for name in members)) as each:
            yield each


async def open_groups(programs: tuple[Program, ...], count: int) -> None:
    """Returns when every group has a leader."""
    began = time.monotonic()
    await asyncio.gather(*(program.ask("open", count=count) for program in programs))
    while len(await _leaders(programs)) < count:
        assert time.monotonic() < began + SECONDS_MAX, "some groups have no leader"
        await asyncio.sleep(0.2)


async def settle(programs: tuple[Program, ...], factor: int, pace: Pace) -> None:
    await asyncio.gather(*(program.ask("spread") for program in programs))
    await asyncio.sleep(min(SETTLE_SECONDS, pace.idle_seconds) * factor**0.5)


async def _leaders(programs: tuple[Program, ...]) -> set[tuple[int, int]]:
    return {tuple(led) for program in programs for led in await program.ask("leading")}


class Host:
    """The program with one node of every group."""

    def __init__(self, node_id: str, members: dict[str, str], folder: str, factor: int, storage: str) -> None:
        self._storage = storage
        self._node_id = node_id
        self._members = members
        self._folder = Path(folder, node_id)
        usual = Config()
        timers = ("heartbeat_interval_ms", "leader_lease_ms", "election_timeout_min_ms", "election_timeout_max_ms")
        self._config = Config(**{name: getattr(usual, name) * factor for name in timers})
        self._transfer_seconds = TRANSFER_SECONDS * factor
        self._plugins = load_plugins()
        self._nodes: list[Raft] = []

    async def open(self, count: int) -> None:
        self._nodes += await asyncio.gather(*(self._open(f"g{number}") for number in range(count)))
        gc.freeze()

    async def _open(self, group: str) -> Raft:
        return await open_raft(
            self._node_id,
            group=group,
            storage=self._storage,
            network=self._members[self._node_id],
            data_dir=self._folder / group,
            config=self._config,
            plugins=self._plugins,
            initial_cluster={name: Node(url) for name, url in self._members.items()},
        )

    async def spread(self) -> None:
        """Transfer the leaderships, so that each process leads a third of the groups."""
        names = list(self._members)
        for number, raft in enumerate(self._nodes):
            if raft.is_leader and (wanted := names[number % len(names)]) != self._node_id:
                await raft.transfer_leader(wanted, timeout=self._transfer_seconds)

    async def leading(self) -> list[tuple[int, int]]:
        """Number and term of every group that this process leads."""
        metrics = [raft.metrics().value for raft in self._nodes]
        return [(number, now.current_term) for number, now in enumerate(metrics) if now.state is ServerState.LEADER]


if __name__ == "__main__":
    import uvloop

    uvloop.run(answer_requests(Host(**json.loads(sys.argv[1]))))
