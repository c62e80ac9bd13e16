"""A lack of memory, files or threads says nothing about the data. ``tests/suites/shortage`` tries every place."""

import asyncio
import errno
import threading
from dataclasses import dataclass

import pytest

from raftkit_core import Replicated, command, index, query
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.decoding import strictly
from raftkit_core.util.loop_thread import LastingExecutor
from raftkit_core.util.shortage import NoThread

SHORTAGES = [MemoryError(), OSError(errno.EMFILE, "Too many open files"), NoThread()]
PENDING = []


def strike():
    if PENDING:
        raise PENDING.pop()


@dataclass
class Stars:
    count: int

    def __rmul__(self, text):
        strike()
        return text * self.count


class Ratings(Replicated, name="ratings/1", run_on="leader"):
    ratings: dict[int, Stars] = {}  # noqa: RUF012
    by_stars = index(ratings, lambda stars: "*" * stars)

    @command
    def rate(self, count: int) -> None:
        self.ratings[len(self.ratings)] = Stars(count)

    @query
    def count(self) -> int:
        return len(self.by_stars)


class Tally(Replicated, name="tally/1", run_on="all"):
    total: int = 0

    @command
    def rate(self, count: int) -> None:
        strike()
        self.total += 1

    @query
    def count(self) -> int:
        return self.total


@pytest.mark.virtual_time
@pytest.mark.parametrize("app", [Ratings, Tally])
@pytest.mark.parametrize("error", SHORTAGES, ids=repr)
@pytest.mark.slow
async def test_a_follower_stops_instead_of_going_on_without_a_write(app, error):
    async with memory_cluster(3, machine=machine_type(app)) as cluster:
        await app(await cluster.leader()).rate(3)
        PENDING[:] = [error]
        await asyncio.sleep(1)
        (stopped,) = [raft for raft in cluster.rafts.values() if raft.fatal]
        assert type(error).__name__ in str(stopped.fatal)
        await cluster.restart(stopped.id)
        assert [await app(raft).count() for raft in cluster.rafts.values()] == [1, 1, 1]


@pytest.mark.virtual_time
async def test_input_for_which_no_memory_is_enough_costs_only_its_call():
    async with memory_cluster(3, machine=machine_type(Ratings)) as cluster:
        app = Ratings(await cluster.leader())
        with pytest.raises((CommandRejected, MemoryError)):
            await app.rate(2**60)
        await app.rate(1)
        assert [await Ratings(raft).count() for raft in cluster.rafts.values()] == [1, 1, 1]


def test_bytes_are_not_called_invalid_for_lack_of_memory():
    with pytest.raises(MemoryError):
        strictly(bytes)(2**60)


def test_a_job_that_got_no_thread_never_runs(monkeypatch):
    ran = []
    with LastingExecutor(1) as pool:
        with monkeypatch.context() as patch:
            PENDING[:] = [RuntimeError("can't start new thread")]
            patch.setattr(threading.Thread, "start", lambda thread: strike())
            with pytest.raises(NoThread):
                pool.submit(ran.append, "refused")
        pool.submit(ran.append, "accepted").result()
    assert ran == ["accepted"]
