"""The CPU time of each operation of ``NamedQueues`` on one node in memory, with few and many jobs, queues and waiting
workers. The cases take turns, and each figure is a median, so that a busy machine affects all alike."""

import asyncio
import sys
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from statistics import median

from raftkit_core import Config, Replicated, command, open_raft
from raftkit_core.recipes import NamedQueues

IS_SMOKE = "--smoke" in sys.argv
CASES = {
    "base": (1000, 1, 1),
    "100,000 jobs": (1500 if IS_SMOKE else 100_000, 1, 1),
    "1,000 queues": (1000, 1000, 1),
    "1,000 workers": (1000, 1, 10 if IS_SMOKE else 1000),
}
"""The numbers of jobs, of queues and of waiting workers."""
ROUNDS = 2 if IS_SMOKE else 150
PATIENT = Config(election_timeout_min_ms=5000, election_timeout_max_ms=10_000)


class App(Replicated, name="app/1"):
    jobs: NamedQueues[str]

    @command
    def fill(self, first: int, count: int, queues: int) -> None:
        for number in range(first, first + count):
            self.jobs.put("item", queue=f"q{number % queues}", key=str(number))


async def open_case(stack, job_count, queue_count, worker_count):
    options = {"storage": "memory:", "network": "memory:", "state_machine": App, "config": PATIENT}
    name = f"n{job_count}-{queue_count}-{worker_count}"
    raft = await stack.enter_async_context(open_raft(name, **options))
    await raft.initialize([name])
    app, done = App(raft, timeout=60), asyncio.Queue()
    for first in range(0, job_count, 500):
        await app.fill(first, 500, queue_count)

    async def work():
        while True:
            await app.jobs.ack((await app.jobs.take("idle")).receipt)
            done.put_nowait(None)

    workers = [asyncio.create_task(work()) for _ in range(worker_count)]
    stack.push_async_callback(stop, workers)
    await app.jobs.counts().until(lambda counts: counts.waiting == worker_count)
    return app.jobs, done


async def stop(workers):
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


async def run_round(jobs, done, number, seconds):
    async def timed(name, call):
        began = time.process_time()
        result = await call
        seconds[name].append(time.process_time() - began)
        return result

    async def hand_over():
        await jobs.put("item", queue="idle")
        await done.get()
        await jobs.size("idle")

    await timed("put", jobs.put("item", queue="q0", key=f"new{number}"))
    await timed("put of a known key", jobs.put("item", queue="q0", key=f"new{number}"))
    await timed("nack", jobs.nack((await timed("take", jobs.take("q0"))).receipt))
    await timed("ack", jobs.ack((await jobs.take("q0")).receipt))
    await timed("cancel", jobs.cancel(await jobs.put("item", queue="q0")))
    dead = await jobs.put("item", queue="q0", priority=1, max_attempts=1)
    await jobs.nack((await jobs.take("q0")).receipt)
    await timed("dead_letters", jobs.dead_letters(queue="q0"))
    await timed("revive", jobs.revive(dead))
    await jobs.cancel(dead)
    await jobs.put("item", queue="few")
    await timed("clear of one job", jobs.clear("few"))
    await timed("size", jobs.size("q0"))
    await timed("counts", jobs.counts("q0"))
    await timed("peek at one job", jobs.peek("q0", 1))
    await timed("queues, one name", jobs.queues(1))
    await timed("put, wake, take, ack", hand_over())
    await asyncio.sleep(0.002)  # the worker begins to wait again


async def main():
    seconds = {name: defaultdict(list) for name in CASES}
    async with AsyncExitStack() as stack:
        cases = {name: await open_case(stack, *sizes) for name, sizes in CASES.items()}
        for number in range(ROUNDS):
            for name, (jobs, done) in cases.items():
                await run_round(jobs, done, number, seconds[name])
    base = seconds.pop("base")
    print(f"| operation | 1,000 jobs, one queue, one worker | {' | '.join(seconds)} |")
    for operation, times in base.items():
        ratios = [f"{median(each[operation]) / median(times):.2f}" for each in seconds.values()]
        print(f"| {operation} | {median(times) * 1e6:.0f} µs | {' | '.join(ratios)} |")


if __name__ == "__main__":
    asyncio.run(main())
