"""Whatever a method or a validator raises costs one call, and no limit locks data in."""

import asyncio
import gc
import weakref
from collections import deque
from dataclasses import dataclass

import pytest
from tills import Till, call, everywhere, running

from raftkit_core import command, query
from raftkit_core.errors import BadCommand, CommandRejected
from raftkit_core.replicated.leader import working_copy
from raftkit_core.services.classes.leader_runs import runner, slow_methods

pytestmark = pytest.mark.virtual_time

PENDING = []


class Unprintable(Exception):
    def __str__(self):
        raise MemoryError


@dataclass
class Checked:
    def __post_init__(self):
        if PENDING:
            raise PENDING.pop()


class Fragile(Till):
    lines: list[bytes]
    moved: deque[bytes]

    @command
    def fail(self) -> None:
        self.count += 1
        Checked()

    @command
    def fail_later(self) -> None:
        self.after(ms=10).fail()

    @command
    def take(self, value: Checked) -> None:
        self.count += 1

    @command
    def grow(self, count: int) -> None:
        self.lines += [bytes(100)] * count

    @command
    def move(self, count: int) -> None:
        self.moved += self.lines[:count]
        del self.lines[:count]

    @query
    def lengths(self) -> list[int]:
        return [len(self.lines), len(self.moved)]


@pytest.mark.slow
@pytest.mark.parametrize("error", [MemoryError, SystemExit, asyncio.CancelledError, Unprintable])
async def test_whatever_is_raised_costs_one_call(error):
    async with running(machine=Fragile) as (cluster, leader):
        app, value = Fragile(leader), Checked()
        PENDING.append(error)
        with pytest.raises((CommandRejected, MemoryError)):
            await app.fail()
        PENDING.extend([error] * 9)
        with pytest.raises((BadCommand, error)):  # the caller may run the validator too
            await app.take(value)
        PENDING[:] = [error]
        await app.fail_later()
        await app.sell()
        assert await everywhere(cluster, "sold") == 1
        assert [timer.method for timer in await app.failed_timers()] == ["fail"]


@pytest.mark.slow
async def test_a_refused_call_is_freed():
    """Its future has the error, whose traceback leads back to the call."""

    class Refused(ValueError):
        pass

    async with running(machine=Fragile) as (_, leader):
        for _ in range(slow_methods.QUICK_RUNS):  # after these, the method runs in the event loop
            await Fragile(leader).fail()
        errors = weakref.WeakSet(refusals := [Refused() for _ in range(5)])
        while refusals:
            PENDING.append(refusals.pop())
            with pytest.raises(CommandRejected):
                await leader.client_write(call("fail", of=Fragile))
        gc.collect()
        assert len(errors) <= 1  # the working copy keeps the last one


async def test_a_list_above_the_limit_can_be_drained_and_moved_but_cannot_grow(monkeypatch):
    async with running(machine=Fragile) as (cluster, leader):
        app = Fragile(leader)
        await app.grow(30)
        for module in runner, working_copy:
            monkeypatch.setattr(module, "MAX_EFFECT_BYTES", 2000)
        with pytest.raises(CommandRejected, match="MAX_EFFECT_BYTES"):
            await app.grow(1)
        with monkeypatch.context() as patch:
            patch.setattr(working_copy, "MAX_DRAINING_BYTES", 2500)
            with pytest.raises(CommandRejected, match="MAX_EFFECT_BYTES"):
                await app.move(1)
        await app.move(1)
        await app.move(29)
        assert await everywhere(cluster, "lengths", of=Fragile) == [0, 30]
