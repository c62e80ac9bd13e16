"""The p99 of writes on three real nodes with a million keys, during each phase of the background check and without it.

uv run --directory tests python -m benchmarks.bench_file_checks

The phases alternate in slices of one run, and all three nodes check at once. A figure is the median over the slices.
The goal is below 1.2 times. It takes about ten minutes.
"""

import argparse
import asyncio
import json
import signal
from functools import partial
from statistics import median

from benchmarks.checking_node import PHASES
from benchmarks.cluster import LIMIT_SECONDS, TESTS, raftkit_servers, until
from benchmarks.measure import SEGMENTS, VALUE, closed_loop, tell
from raftkit_core.types.kv import Put

CALLERS = (1, 64)
FILL_BATCH = 125
FILL_CALLERS = 8


async def fill(servers, client, keys):
    batches = iter(range(0, keys, FILL_BATCH))

    async def write():
        for first in batches:
            puts = [Put(f"many/{number:08d}", VALUE) for number in range(first, min(first + FILL_BATCH, keys))]
            await client.kv_transaction(puts, timeout=LIMIT_SECONDS)

    await asyncio.gather(*(write() for _ in range(FILL_CALLERS)))
    index = (await client.status()).applied

    async def has_snapshot(url):
        status = await client.status_of(url)
        if (status.snapshot or 0) < index <= status.applied:
            await client.trigger_snapshot(url)
            await asyncio.sleep(1)
        return (status.snapshot or 0) >= index

    for url in servers.urls.values():
        await until(partial(has_snapshot, url))


async def select(servers, phase):
    """Return the number of steps that each phase has made so far, on the node with the fewest."""
    files = [servers.folder / f"{node_id}.steps" for node_id in servers.urls]
    for file, process in zip(files, servers.processes.values(), strict=True):
        file.write_text("")
        process.send_signal(signal.SIGRTMIN + PHASES.index(phase))

    async def answers():
        texts = [file.read_text() for file in files]
        return all(texts) and [json.loads(text) for text in texts]

    counts = await until(answers)
    return {name: min(each[name] for each in counts) for name in PHASES}


async def compare(servers, client, callers, rounds, seconds):
    writers = [partial(client.kv_put, f"many/{number:08d}", VALUE) for number in range(callers)]
    samples = {phase: [] for phase in PHASES}
    before = await select(servers, PHASES[0])
    await closed_loop(writers, seconds, servers.pids)
    for turn in range(rounds):
        first = turn % len(PHASES)
        for phase in PHASES[first:] + PHASES[:first]:
            await select(servers, phase)
            samples[phase].append(await closed_loop(writers, seconds, servers.pids))
        tell(
            f"{callers} callers, p99 ms: "
            + ", ".join(f"{name} {each[-1].p99_ms:.2f}" for name, each in samples.items())
        )
    after = await select(servers, PHASES[0])
    usual = median(each.p99_ms for each in samples[PHASES[0]])
    for phase, slices in samples.items():
        p99s = [each.p99_ms for each in slices]
        steps = after[phase] - before[phase]
        if phase != PHASES[0] and not steps:
            raise RuntimeError(f"a node has made no step of the phase {phase}")
        print(
            f"{callers} callers, {phase}: p99 {median(p99s):.2f} ms ({min(p99s):.2f} to {max(p99s):.2f}),"
            f" {median(p99s) / usual:.2f} times; {median(each.value for each in slices):,.0f} writes per second;"
            f" {steps} steps"
        )


async def measure(keys, rounds, seconds):
    program = "-m", "benchmarks.checking_node"
    async with (
        raftkit_servers("--storage", SEGMENTS, program=program, environment={"PYTHONPATH": str(TESTS)}) as servers,
        servers.client(await servers.leader()) as client,
    ):
        await fill(servers, client, keys)
        status = await client.status()
        print(f"{keys:,} keys, in a snapshot of {status.snapshot_size_bytes / 2**20:.1f} MiB")
        for callers in CALLERS:
            await compare(servers, client, callers, rounds, seconds)
        print(f"{(await client.status()).term - status.term} elections")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=16, help="slices of each phase, for each number of callers")
    parser.add_argument("--seconds", type=float, default=3.0, help="the length of a slice")
    parser.add_argument("--smoke", action="store_true")
    options = parser.parse_args()
    asyncio.run(measure(5000, 1, 0.6) if options.smoke else measure(options.keys, options.rounds, options.seconds))
