"""A rehearsal serves threads and tasks, and knows the size limits of a cluster."""

import asyncio
import sys
import threading
import warnings
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from mailer import Mailer

from raftkit_core import Replicated, command
from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster, outcome

MIB = 2**20


@pytest.mark.slow
def test_threads_run_one_call_at_a_time():
    mailer, interval = rehearse(Mailer), sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(8) as pool:
            counts = list(pool.map(lambda _: (mailer.send().result(), mailer.count().result())[0], range(300)))
    finally:
        sys.setswitchinterval(interval)
    assert sorted(counts) == list(range(1, 301))


@pytest.mark.parametrize("timeout", [None, 30])
def test_a_waiting_thread_gets_the_job_of_another(timeout):
    jobs = rehearse(Mailer).jobs
    (producer := threading.Timer(0.03, jobs.put("job").result)).start()
    assert jobs.ack(jobs.take(timeout=timeout).result().receipt).result()
    producer.join()
    with pytest.raises(TimeoutError):
        jobs.take().result(timeout=0.02)


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_a_waiting_task_gets_the_job_of_another_and_no_wait_is_endless():
    jobs = rehearse(Mailer).jobs
    with pytest.raises(WaitTimeout):
        await asyncio.create_task(jobs.take(timeout=2))
    taking = asyncio.create_task(jobs.take())
    await asyncio.sleep(0.5)
    await jobs.put("job")
    assert (await taking).item == "job"
    with pytest.raises(AssertionError, match="never end"):
        await asyncio.create_task(rehearse(Mailer).count().until())


def test_a_callers_method_or_part_can_be_mocked():
    mailer = rehearse(Mailer)
    with mock.patch.object(mailer, "count", return_value=7), mock.patch.object(mailer, "jobs") as jobs:
        assert (mailer.count(), mailer.jobs, mailer.send().result()) == (7, jobs, 1)
    assert mailer.count().result() == 1
    with pytest.raises(AttributeError, match="not declared"):
        mailer.cuont = 1


class Site(Replicated, name="site/1", run_on="leader"):
    pages: dict[int, list[bytes]]
    queue: deque[bytes]
    seen: set[bytes]

    @command
    def store(self, page: bytes, rows: list[dict[str, int]]) -> None: ...

    @command
    def make(self, where: str, count: int) -> list[bytes]:
        made = [bytes([len(self.pages), number]) + bytes(MIB) for number in range(count)]
        if where == "pages":
            self.pages[len(self.pages)] = made
        elif where == "queue":
            self.queue.extend(made)
        elif where == "seen":
            self.seen.update(made)
        elif where == "read":
            assert sum(map(len, self.pages.values())) > 8
        return made if where == "result" else []


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_a_rehearsal_warns_of_just_the_calls_that_a_cluster_refuses():
    calls = [("store", bytes(size), []) for size in range(MIB - 40, MIB, 3)]
    calls += [("store", b"", [{"id": 1}] * count) for count in (500, 5000)]
    calls += [
        ("make", where, count) for where in ("pages", "pages", "read", "queue", "seen", "result") for count in (7, 9)
    ]
    rehearsed, verdicts = rehearse(Site), set()
    async with memory_cluster(1, machine=Site) as cluster:
        for name, *args in calls:
            is_refused = isinstance(result := await outcome(getattr(Site(cluster.raft("n1")), name)(*args)), RaftError)
            with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as warned:
                await getattr(rehearsed, name)(*args)
            assert bool(warned) == is_refused, (name, args[0][:9], is_refused and result)
            verdicts.add((name, is_refused))
    assert len(verdicts) == 4
