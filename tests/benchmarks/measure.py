"""How figures are taken: closed loops of callers, contenders in turns, and what processes use."""

import asyncio
import gc
import mmap
import multiprocessing
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

VALUE = b"v" * 100
WARM_UP_SECONDS = 0.3
WARM_UP_CALLS = 16
SEGMENTS, SQLITE = "segments:log", "sqlite:raft.db"
ON_SQLITE = " on SQLite"
"""The suffix of a contender whose nodes do not use the segment log."""


class Pace(msgspec.Struct, frozen=True, kw_only=True):
    """How long each run takes, how many runs count, and how much of what is slow is done."""

    description: str
    seconds: float
    runs: int
    kills: int
    keys: int
    many: int
    """Clients that wait for a lock, and groups in a process."""
    idle_seconds: float
    storage: str = SEGMENTS
    """The log of the cases that measure one storage at a time."""

    @property
    def warms_up(self) -> bool:
        """A single run only shows that a benchmark works."""
        return self.runs > 1


FULL = Pace(description="medians", seconds=1.5, runs=5, kills=11, keys=1_000_000, many=1000, idle_seconds=10)
SMOKE = Pace(
    description="**provisional: one short run**", seconds=0.2, runs=1, kills=1, keys=5000, many=20, idle_seconds=0.5
)


class Sample(msgspec.Struct, frozen=True):
    """One run. For a rate also the latencies, and the CPU time of all servers for one operation."""

    value: float
    p50_ms: float | None = None
    p99_ms: float | None = None
    cpu_us: float | None = None


class Row(msgspec.Struct, frozen=True):
    """All runs of one contender."""

    what: str
    who: str
    unit: str
    samples: list[Sample]

    def median(self) -> Sample:
        columns = zip(*map(msgspec.structs.astuple, self.samples), strict=True)
        return Sample(*(None if None in column else statistics.median(column) for column in columns))


Run = Callable[[float], Awaitable[Sample]]
"""Measures for so many seconds."""


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def figure(what: str, unit: str, *values: float) -> Row:
    """A figure of raftkit that is no rate."""
    tell(f"{what}: {statistics.median(values):,.2f} {unit}")
    return Row(what, "raftkit", unit, [Sample(value) for value in values])


async def in_new_process(function: Callable[..., Any], *arguments: Any, run: Callable[..., Any] = asyncio.run) -> Any:
    """Return the result of a coroutine function whose memory and garbage collector no other case has touched."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return await asyncio.wrap_future(process.submit(_run, run, function, *arguments))


def _run(run: Callable[..., Any], function: Callable[..., Any], *arguments: Any) -> Any:
    return run(function(*arguments))


async def with_checkpoints(what: str, contenders: Mapping[str, Run], pace: Pace) -> list[Row]:
    """Rates of contenders that take turns, so that a slow moment of the machine meets all of them."""
    rows = [Row(what, who, "per second", []) for who in contenders]
    if pace.warms_up:
        for run in contenders.values():
            await run(WARM_UP_SECONDS)
    for _ in range(pace.runs):
        for row in rows:
            gc.collect()
            row.samples.append(await contenders[row.who](pace.seconds))
            tell(f"{what}, {row.who}: {row.samples[-1].value:,.0f} per second")
    return rows


class Meter:
    """Measures one run, from its creation to :meth:`stop` or :meth:`sample`. ``servers`` are process ids."""

    def __init__(self, servers: Sequence[int]) -> None:
        self._servers = servers
        self._cpu_before = cpu_seconds(servers)
        self._used: tuple[float, float] | None = None
        self.began = time.perf_counter()

    def stop(self) -> tuple[float, float]:
        """The seconds and CPU seconds until the first call."""
        self._used = self._used or (time.perf_counter() - self.began, cpu_seconds(self._servers) - self._cpu_before)
        return self._used

    def sample(self, latencies: Sequence[float], seconds: float | None = None) -> Sample:
        """``latencies`` has the seconds of every operation that succeeded; ``seconds`` replaces the measured time."""
        elapsed, cpu = self.stop()
        seconds = seconds or elapsed
        if not latencies:
            return Sample(0.0)
        p50, p99 = (percentile(latencies, share) * 1000 for share in (0.5, 0.99))
        return Sample(len(latencies) / seconds, p50, p99, cpu / len(latencies) * 1e6)


async def closed_loop(
    callers: Sequence[Callable[[], Awaitable[object]]],
    seconds: float,
    servers: Sequence[int],
    warm_up_calls: int = WARM_UP_CALLS,
) -> Sample:
    """Each caller repeats its operation, one at a time. The first calls open connections, and do not count."""
    for _ in range(warm_up_calls):
        await asyncio.gather(*(operation() for operation in callers))
    latencies: list[float] = []
    meter = Meter(servers)
    end = meter.began + seconds

    async def repeat(operation: Callable[[], Awaitable[object]]) -> None:
        while (began := time.perf_counter()) < end:
            await operation()
            latencies.append(time.perf_counter() - began)

    await asyncio.gather(*map(repeat, callers))
    return meter.sample(latencies)


def percentile(values: Sequence[float], share: float) -> float:
    return sorted(values)[min(len(values) - 1, int(len(values) * share))]


def cpu_seconds(pids: Iterable[int]) -> float:
    """User and system time of these processes, with all their threads."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # what clock_getcpuclockid() returns on Linux


def resident_mib(pids: Iterable[int]) -> float:
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return pages * mmap.PAGESIZE / 2**20


async def share_of_a_core(pids: Sequence[int], seconds: float) -> float:
    """Percent of one core that each of these processes uses on average during the next ``seconds``."""
    before = cpu_seconds(pids)
    await asyncio.sleep(seconds)
    return (cpu_seconds(pids) - before) / len(pids) / seconds * 100
