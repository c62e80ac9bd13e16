"""The node and the worker of ``test_jobs_under_kills``: ``job_programs.py node NAME URL…`` or ``worker NAME URL…``."""

import asyncio
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

from raftkit_core import Config, Node, Replicated, SnapshotPolicy, command, open_raft, query
from raftkit_core.errors import RaftError
from raftkit_core.recipes import Delivery, WorkQueue
from raftkit_http import Client

TASKS_PER_WORKER = 8
VISIBILITY_SECONDS = 3


class Jobs(Replicated, run_on="leader"):
    queue: WorkQueue[int]
    acknowledged: Counter[int]
    repeated: int

    @command
    def finish(self, delivery: Delivery[int]) -> bool:
        if not self.queue.ack(delivery.receipt).result():
            return False
        self.acknowledged[delivery.item] += 1
        self.repeated += delivery.attempt > 1
        return True

    @query
    def done(self) -> int:
        return len(self.acknowledged)

    @query
    def report(self) -> tuple[Counter[int], int]:
        return self.acknowledged, self.repeated


async def node(name: str, urls: list[str]) -> None:
    members = {f"n{number}": Node(url) for number, url in enumerate(urls, 1)}
    async with open_raft(
        name,
        storage="segments:log",
        network=members[name].peer,
        state_machine=Jobs,
        data_dir=name,
        initial_cluster=members,
        config=Config(snapshot_policy=SnapshotPolicy.LogsSinceLast(2000)),
    ) as raft:
        raise await raft.stopped()


async def worker(name: str, urls: list[str]) -> None:
    """Append each job to ``NAME.taken`` before the work, and to ``NAME.acknowledged`` if the cluster accepts it."""

    async def work() -> None:
        while True:
            with suppress(RaftError):
                delivery = await jobs.queue.take(visibility_timeout=VISIBILITY_SECONDS)
                record(f"{name}.taken", delivery.item)
                await asyncio.sleep(0.02)
                if await jobs.finish(delivery):
                    record(f"{name}.acknowledged", delivery.item)
                continue
            await asyncio.sleep(0.1)

    async with Client(urls) as client, asyncio.TaskGroup() as tasks:
        jobs = Jobs(client)
        for _ in range(TASKS_PER_WORKER):
            tasks.create_task(work())


def record(file: str, number: int) -> None:
    with Path(file).open("a") as lines:
        print(number, file=lines)


if __name__ == "__main__":
    asyncio.run({"node": node, "worker": worker}[sys.argv[1]](sys.argv[2], sys.argv[3:]))
