"""A command that has succeeded keeps its result, and a method of an async connection counts as a coroutine function."""

import asyncio
import inspect
from contextvars import copy_context
from unittest import mock

import pytest

from raftkit_core import Replicated, command, procedure, query
from raftkit_core.recipes import WorkQueue
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster


class Bank(Replicated):
    balance: int = 100
    jobs: WorkQueue[str]

    @command
    def charge(self, amount: int) -> int:
        if amount > self.balance:
            raise ValueError("too little")
        self.balance -= amount
        return self.balance

    @query
    def left(self) -> int:
        assert not inspect.iscoroutinefunction(self.charge)
        return self.balance

    @procedure
    async def charge_twice(self, amount: int) -> int:
        await self.charge(amount)
        return await self.charge(amount)


@pytest.mark.parametrize("timeout", [None, 60])
def test_a_second_result_sends_no_command_or_procedure_again(timeout):
    bank = rehearse(Bank)
    for call, left in (bank.charge(30), 70), (bank.charge_twice(10), 50):
        assert [call.result(timeout), call.result(), call.result(timeout), bank.left().result()] == [left] * 4


def test_a_second_result_takes_no_further_job():
    jobs = rehearse(Bank).jobs
    jobs.put("a").result()
    jobs.put("b").result()
    taking = jobs.take()
    assert [taking.result().item, taking.result().item, jobs.counts().result().ready] == ["a", "a", 1]


def test_queries_are_sent_again():
    bank = rehearse(Bank)
    left = bank.left()
    assert left.result() == 100
    with pytest.raises(ValueError, match="too little"):
        bank.charge(150)
    bank.charge(-100)
    assert left.result() == 200


def test_a_procedure_that_is_closed_elsewhere_holds_back_no_command():
    class Waits(Bank):
        @procedure
        async def outer(self) -> None:
            await self.inner()

        @procedure
        async def inner(self) -> None:
            await asyncio.sleep(0)

    bank = rehearse(Waits)
    abandoned = bank.outer().__await__()
    copy_context().run(next, abandoned)
    abandoned.close()
    bank.charge(1)
    assert bank.left().result() == 99


@pytest.mark.virtual_time
async def test_an_awaited_command_keeps_its_result():
    async with memory_cluster(1, machine=Bank) as cluster:
        for bank in Bank(await cluster.leader()), rehearse(Bank):
            for call, left in (bank.charge(30), 70), (bank.charge_twice(10), 50):
                assert [await call, await call, await asyncio.create_task(call), call.result()] == [left] * 4
                assert await bank.left() == left


@pytest.mark.virtual_time
async def test_only_the_methods_of_an_async_connection_are_coroutine_functions():
    async with memory_cluster(1, machine=Bank) as cluster:
        for bank, is_async in (Bank(await cluster.leader()), True), (rehearse(Bank), False):
            methods = bank.charge, bank.left, bank.charge_twice, bank.jobs.put, bank.jobs.take, bank.retry_timers
            assert list(map(inspect.iscoroutinefunction, methods)) == [is_async] * len(methods)
            assert list(inspect.signature(bank.charge_twice).parameters) == ["amount"]
            assert await bank.left() == 100


def test_a_procedure_can_be_mocked_and_called_through_its_class():
    bank = rehearse(Bank)
    assert Bank.charge_twice(bank, 1).result() == 98
    mock.create_autospec(Bank, instance=True).charge_twice(1)
