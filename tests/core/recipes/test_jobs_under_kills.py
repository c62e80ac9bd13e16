"""10,000 jobs are each acknowledged exactly once, while 15 workers and 15 leaders are killed in the middle of work."""

import asyncio
import subprocess
import sys
from collections import Counter

import pytest
from waiting import eventually

from core.recipes import job_programs
from core.recipes.job_programs import Jobs
from raftkit_core.errors import RaftError
from raftkit_core.recipes import QueueCounts
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

JOBS, KILLS = 10_000, 30
NODES, WORKERS = ("n1", "n2", "n3"), ("w1", "w2", "w3")
PATIENCE_SECONDS = 120


class Programs:
    def __init__(self, folder, urls):
        self._folder, self._urls, self._running = folder, urls, {}

    def start(self, name):
        words = [sys.executable, job_programs.__file__, "node" if name in NODES else "worker", name, *self._urls]
        with (self._folder / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(words, cwd=self._folder, stderr=log)

    def kill(self, name):
        process = self._running.pop(name)
        has_crashed = process.poll() is not None
        process.kill()
        process.wait()
        return has_crashed

    def kill_all(self):
        return [name for name in list(self._running) if self.kill(name)]


def numbers_in(folder, pattern):
    return Counter(int(line) for file in folder.glob(pattern) for line in file.read_text().split())


@pytest.mark.process
@pytest.mark.timeout(1200)
async def test_each_job_is_acknowledged_exactly_once_while_workers_and_leaders_are_killed(tmp_path):
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(len(NODES))]
    programs = Programs(tmp_path, urls)
    try:
        for name in (*NODES, *WORKERS):
            programs.start(name)
        async with Client(urls) as client:
            jobs = Jobs(client)

            async def leader():
                return (await client.status()).leader

            async def statuses():
                return [await client.status_of(url, digest=True) for url in urls]

            async def are_alike():
                return len({(status.applied, status.digest) for status in await statuses()}) == 1

            async def produce(numbers):
                await asyncio.gather(*(producer.put(number, max_attempts=100) for number in numbers))

            await eventually(leader, ignoring=RaftError)
            async with client.open_session(ttl=PATIENCE_SECONDS) as session:
                producer = Jobs(session, timeout=PATIENCE_SECONDS).queue
                for kill in range(KILLS):
                    await eventually(statuses, ignoring=RaftError)
                    victim = (
                        await eventually(leader, ignoring=RaftError) if kill % 2 else WORKERS[kill // 2 % len(WORKERS)]
                    )
                    first, end = JOBS * kill // KILLS, JOBS * (kill + 1) // KILLS
                    await produce(range(first, end - 100))
                    await eventually(
                        lambda first=first: jobs.done().until(lambda done: done > first, timeout=5), ignoring=RaftError
                    )
                    producing = asyncio.ensure_future(produce(range(end - 100, end)))
                    await asyncio.sleep(kill % 5 * 0.005)
                    assert not programs.kill(victim), f"{victim} has crashed"
                    programs.start(victim)
                    await producing
            await eventually(lambda: jobs.done().until(lambda done: done == JOBS, timeout=5), ignoring=RaftError)
            acknowledged, repeated = await eventually(jobs.report, ignoring=RaftError)
            counts = await eventually(jobs.queue.counts, ignoring=RaftError)
            await eventually(are_alike, ignoring=RaftError)
    finally:
        crashed = programs.kill_all()

    assert crashed == []
    assert acknowledged == Counter(range(JOBS))
    assert counts == QueueCounts(0, 0, 0, 0, counts.waiting)
    # The workers' own records. A worker that is killed, or that loses a response, cannot record its acknowledgement.
    taken, confirmed = numbers_in(tmp_path, "*.taken"), numbers_in(tmp_path, "*.acknowledged")
    assert taken.keys() == set(range(JOBS))
    assert set(confirmed.values()) == {1}
    assert len(confirmed) >= JOBS - KILLS * len(WORKERS) * job_programs.TASKS_PER_WORKER
    assert repeated > 0, "no kill has interrupted a job"
    print(f"{repeated} jobs needed another attempt; workers saw {len(confirmed)} acknowledgements")
