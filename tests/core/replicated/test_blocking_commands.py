"""A command on a blocking connection is sent when it is called, once, and ahead of its thread's later calls."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import until

from raftkit_core import Node, Replicated, command, open_raft, procedure, query
from raftkit_core.util import loop_thread


class Diary(Replicated, name="diary/1"):
    lines: list[int]

    @command
    def write(self, lines: list[int]) -> int:
        if -1 in lines:
            raise ValueError("no such line")
        self.lines += lines
        return len(self.lines)

    @query
    def read(self) -> list[int]:
        return self.lines

    @procedure
    async def write_twice(self, line: int) -> None:
        await self.write([line])
        await self.write([line])


def opened(**options):
    members = {"n1": Node("memory:diary/n1")}
    options = {"storage": "memory:"} | options
    return open_raft("n1", network="memory:diary", state_machine=Diary, initial_cluster=members, **options)


@pytest.fixture
def diary():
    with opened() as raft:
        yield Diary(raft, timeout=60)


@pytest.mark.slow
def test_without_a_loop_the_call_waits_and_raises(diary):
    done = diary.write([1])
    assert done == 1
    assert done.result() == 1
    with pytest.raises(ValueError, match="no such line"):
        diary.write([-1])
    with ThreadPoolExecutor() as pool:
        pool.submit(diary.write, [2])
    diary.write_twice(3).result()
    assert diary.read().result() == [1, 2, 3, 3]


@pytest.mark.parametrize("bound", [3, loop_thread.MAX_SENT_COMMANDS])
@pytest.mark.slow
def test_under_a_loop_later_calls_follow_the_unawaited_ones(diary, monkeypatch, bound):
    monkeypatch.setattr(loop_thread, "MAX_SENT_COMMANDS", bound)

    async def view():
        reused = [0]
        for reused[0] in range(20):
            assert len(diary.write(reused)._first.order.commands) <= bound
        return await diary.read()

    assert asyncio.run(view()) == list(range(20))


def test_an_error_is_raised_where_it_is_fetched_and_otherwise_logged_once(diary, caplog):
    async def view():
        with pytest.raises(ValueError, match="no such line"):
            await (failed := diary.write([-1]))
        with pytest.raises(TypeError, match="has failed"):
            bool(failed)
        diary.write([-1])
        await diary.read()

    asyncio.run(view())
    gc.collect()
    until(lambda: "nothing has asked" in caplog.text)
    assert caplog.text.count("nothing has asked") == 1


@pytest.mark.slow
def test_closing_waits_for_unawaited_commands(tmp_path):
    async def view(diary):
        for line in range(20):
            diary.write([line])

    with opened(storage="segments:log", data_dir=tmp_path) as raft:
        asyncio.run(view(Diary(raft, timeout=60)))
    with opened(storage="segments:log", data_dir=tmp_path) as raft:
        assert Diary(raft, timeout=60).read().result() == list(range(20))
