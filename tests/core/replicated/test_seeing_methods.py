"""The log and the statistics show a method's bugs. Context variables and decorators hold no surprises."""

import asyncio
import decimal
import functools
import json
import threading
import typing
from contextvars import ContextVar

import pytest
from class_forms import both_forms
from packaging.version import Version
from tills import running

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.services.classes.leader_runs.slow_methods import QUICK_RUNS
from raftkit_core.testing import rehearse

pytestmark = pytest.mark.virtual_time
USER = ContextVar("user", default="nobody")
LOOPS = []


class SoldOut(LookupError):
    pass


def throw(error):
    raise error


BUGS = [
    lambda app: app.seats["a"],
    lambda app: app.seats["b"],
    lambda app: int("x"),
    lambda app: json.loads("{"),
    lambda app: Version("x"),
    lambda app: app.seats.update(a="x"),
    lambda app: throw(AssertionError()),
]
REFUSALS = [SoldOut, KeyError, ValueError, CommandRejected]


class Office(Replicated, run_on="all"):
    seats: dict[str, int]

    @command
    def change(self, bug: int) -> None:
        BUGS[bug](self)

    @query
    def look(self, bug: int) -> None:
        BUGS[bug](self)

    @command
    def refuse(self, how: int) -> None:
        throw(REFUSALS[how]("no"))

    @command
    def who(self) -> str:
        found = f"{USER.get()} {decimal.Decimal(1) / 3}"
        USER.set("an earlier command")
        return found


async def fail(method, numbers):
    for number in numbers:
        (error,) = await asyncio.gather(method(number), return_exceptions=True)
        assert isinstance(error, Exception)


async def counts(raft):
    return {each.name: (each.calls, each.refusals, each.failures) for each in (await raft.status()).methods}


@pytest.mark.slow
@both_forms(Office)
@pytest.mark.parametrize("name", ["change", "look"])
@pytest.mark.thorough(unless="look-leader")
async def test_each_place_of_a_bug_has_one_traceback_a_minute(kind, name, caplog):
    async with running(1, kind) as (_, raft):
        method = getattr(kind(raft), name)
        await fail(method, [*range(len(BUGS))] * 3)
        assert len([each for each in caplog.records if each.exc_info]) == len(BUGS)
        assert (await counts(raft))[name] == (3 * len(BUGS), 0, 3 * len(BUGS))
        await asyncio.sleep(61)
        await fail(method, [0])
        assert f"{name}() failed and changed nothing (2 more since the last traceback)\nTraceback" in caplog.text


@both_forms(Office)
async def test_refusals_are_counted_and_stay_quiet(kind, caplog):
    async with running(1, kind) as (_, raft):
        await fail(kind(raft).refuse, range(4))
        assert (await counts(raft))["refuse"] == (4, 4, 0)
        assert "refuse()" not in caplog.text


class Desk(Replicated, run_on="all"):
    count: int = 0

    @command
    def add(self) -> bool:
        self.count += 1
        return threading.current_thread() is threading.main_thread()

    @query
    def report(self, is_long: bool) -> bool:
        is_in_loop = threading.current_thread() is threading.main_thread()
        for _ in range(100 if is_long and is_in_loop else 0):
            LOOPS[-1]._virtual_now += 0.004
            _ = self.count
        return is_in_loop


@both_forms(Desk)
async def test_the_statistics_say_where_a_method_runs(kind):
    async def places():
        return {each.name: each.runs_in for each in (await raft.status()).methods if each.name in ("add", "report")}

    LOOPS[:] = [asyncio.get_running_loop()]
    async with running(1, kind) as (_, raft):
        desk = kind(raft)
        assert await places() == {"add": "", "report": ""}
        is_in_loop = await desk.add()
        assert is_in_loop == (kind.__raftkit__.leader_runs_from is None)
        assert (await places())["add"] == ("loop" if is_in_loop else "thread")
        for _ in range(QUICK_RUNS):
            await desk.add()
        await desk.report(False)
        assert [await desk.add(), await desk.report(False)] == [True, True]
        assert await places() == {"add": "loop", "report": "loop"}
        assert not await desk.report(True)
        assert await places() == {"add": "loop", "report": "thread"}
        assert await desk.report(False)
        assert await places() == {"add": "loop", "report": "loop"}


@both_forms(Office)
@pytest.mark.slow
async def test_a_command_sees_the_settings_of_decimal_but_no_variable_of_its_caller(kind):
    with decimal.localcontext(prec=3):
        async with running(1, kind) as (_, raft):
            USER.set("the caller")
            for _ in range(40):
                assert await kind(raft).who() == "nobody 0.333"
                await asyncio.sleep(0.02)
        assert rehearse(kind).who().result() == "nobody 0.333"


def doubled(method):
    return functools.wraps(method)(lambda self: 2 * method(self))


@pytest.mark.parametrize("mark", [command, query, command(frees_space=True)])
@pytest.mark.parametrize("decorator", [doubled, functools.cache, property, lambda method: lambda self: method(self)])
def test_a_decorator_that_hides_a_method_is_refused(decorator, mark):
    class Mixin:
        @decorator
        @mark
        def one(self) -> int:
            return 1

    with pytest.raises(ConfigError, match=r"Mixin\.one has a decorator above @"):
        type("App", (Mixin, Office), {})


def test_other_decorators_work():
    class App(Office):
        @typing.final
        @command
        @doubled
        def one(self) -> int:
            return 1

    assert rehearse(App).one().result() == 2
