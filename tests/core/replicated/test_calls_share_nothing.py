"""Calls share no cache, context or lock, even if one runs in the middle of another."""

import asyncio
import decimal
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, lru_cache

import pytest
from class_forms import both_forms, on_the_leader
from tills import running

from core.replicated.working_copies import Leader, no_checkpoints
from raftkit_core import Replicated, command, query

pytestmark = pytest.mark.virtual_time

WORK = {}
USER = ContextVar("user", default="nobody")


class Fund(Replicated, run_on="all"):
    total: int
    rows: dict[int, list[int]] = {0: [1]}  # noqa: RUF012
    events: deque[list[int]] = deque([[1]])  # noqa: RUF012

    @cache  # noqa: B019
    def cached(self):
        return self.total

    @property
    @lru_cache(maxsize=1)  # noqa: B019
    def as_property(self):
        return self.total

    @command
    def write(self) -> str:
        return repr(WORK["write"](self))

    @query
    def read(self) -> str:
        return repr(WORK["read"](self))


LeaderFund = on_the_leader(Fund)


def in_another_thread(function, *arguments):
    pool = ThreadPoolExecutor(1)
    try:
        return pool.submit(function, *arguments).result(30)
    finally:
        pool.shutdown(wait=False)


def call(name):
    return LeaderFund.__raftkit__.methods[name].call((), {})


async def test_a_cached_helper_keeps_its_value_for_one_call(monkeypatch):
    def write(app):
        first = app.cached(), app.as_property
        app.total += 1
        in_another_thread(leader.machine.query, call("read"))
        second = app.cached(), app.as_property
        Fund.cached.cache_clear()
        return *first, *second, app.cached()

    no_checkpoints(monkeypatch)
    leader = Leader(LeaderFund)
    WORK.update(write=write, read=Fund.cached)
    assert [leader.write(call("write")) for _ in range(2)] == ["(0, 0, 0, 0, 1)", "(1, 1, 1, 1, 2)"]


async def test_a_command_neither_waits_for_a_query_nor_sees_its_copies(monkeypatch):
    def read(app):
        app.rows[0].append(2)
        app.events[0].append(2)
        leader.keep(in_another_thread(leader.run, call("write")))

    no_checkpoints(monkeypatch)
    leader = Leader(LeaderFund)
    WORK.update(write=lambda app: (app.rows[0], app.events[0]), read=read)
    leader.machine.query(call("read"))
    assert leader.apply() == ["([1], [1])"]


@both_forms(Fund)
async def test_settings_of_decimal_and_context_variables_end_with_their_call(kind):
    def work(_):
        found = decimal.getcontext().prec, USER.get()
        decimal.getcontext().prec = 4
        USER.set("ann")
        return found

    WORK.update(write=work, read=work)
    with decimal.localcontext(prec=12):
        async with running(1, kind) as (_, raft):
            app = kind(raft)
            found = [await app.read() for _ in range(3)]
            found += await asyncio.gather(app.write(), app.write(), app.write())
            assert {*found, repr(work(None)), await app.write()} == {"(12, 'nobody')"}
