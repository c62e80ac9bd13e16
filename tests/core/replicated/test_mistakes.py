"""Common mistakes with calls, delays and conditions give the right answer or an error that names the remedy."""

import asyncio
import time
from datetime import timedelta
from decimal import Decimal

import pytest

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.subcommands.call import _find
from raftkit_core import Replicated, command, query
from raftkit_core.errors import BadCommand, ConfigError, NotFound
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_core.replicated.description import call_from_json, describe_methods
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running.inner_calls import LegacyDone
from raftkit_core.testing import advance, rehearse
from raftkit_core.testing.cluster import memory_cluster

SPAN = timedelta(seconds=5)


class App(Replicated, run_on="all"):
    cache: ExpiringDict[str, int]
    jobs: WorkQueue[str]
    total: int

    @command
    def add(self, amount: float = 1) -> int:
        self.total += int(amount)
        return self.total

    @query
    def count(self) -> int:
        return self.total

    @query
    def uses(self, key: str) -> tuple[bool, bool, bool, bool, str]:
        get = self.cache.get
        return get(key) == 1, get(key) != 1, get(key) == get(key), get(key) in {1, 2}, f"{get(key)}"

    @command
    def make(self, mistake: str) -> bool:
        match mistake:
            case "none":
                self.count()
                self.cache.pop("k")
                self.after(seconds=1).jobs.put("a")
            case "query":
                return self.cache.get("k") is None
            case "command":
                return self.cache.pop("k") is None
            case "after":
                self.after(seconds=1)
            case "clock":
                self.total = time.time_ns()
            case "unit":
                self.after(5).add()
            case "delay":
                self.after(seconds=SPAN).add()
            case "scheduled":
                self.after(seconds=1).add(SPAN)
            case "inner":
                self.cache.set("k", 1, SPAN)
        return True

    @query
    def is_absent(self) -> bool:
        return self.count() is None


def test_an_inner_call_is_compared_and_formatted_as_its_result():
    app = rehearse(App)
    assert app.uses("k").result() == (False, True, True, False, "None")
    app.cache.set("k", 1, 60).result()
    assert app.uses("k").result() == (True, False, True, True, "1")


def test_an_inner_call_in_an_entry_of_an_older_release_is_a_plain_object():
    done = LegacyDone(1)
    assert (done == 1, done != 1, done == LegacyDone(1), done in {1}, done in {done}) == (0, 1, 0, 0, 1)


def test_an_outer_call_cannot_be_compared_with_a_value():
    app = rehearse(App)
    with pytest.raises(TypeError, match=r"count.. is a call, so it cannot be compared with int: add \.result"):
        assert app.count() != 0
    calls = [None, app.count(), app.count()]
    assert (calls.index(calls[2]), len(set(calls)), [call.result() for call in calls[1:]]) == (2, 3, [0, 0])


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ("query", "never reads the result of cache.get"),
        ("command", "never reads the result of cache.pop"),
        ("after", "schedules nothing with after"),
        ("clock", "reads the clock"),
    ],
)
def test_rehearse_reports_a_mistake_and_does_not_blame_the_next_command(mistake, text):
    app = rehearse(App)
    with pytest.raises(AssertionError, match=f"App.make.. {text}"):
        app.make(mistake).result()
    assert app.make("none").result()


def test_rehearse_reports_an_unread_result_in_a_query():
    with pytest.raises(AssertionError, match=r"App.is_absent.. never reads the result of count.. .line \d\d\)"):
        rehearse(App).is_absent().result()


@pytest.mark.parametrize("timeout", [0, 1])
def test_until_refuses_a_condition_that_must_be_awaited(timeout):
    async def never(count):
        return False

    app = rehearse(App)
    for condition in (never, lambda count: never(count), lambda count: app.count()):
        with pytest.raises(ConfigError, match="the condition of until"):
            app.count().until(condition, timeout=timeout).result()


@pytest.mark.virtual_time
async def test_a_wait_for_metrics_refuses_an_async_predicate():
    async def never(metrics):
        return False

    async with memory_cluster(1) as cluster:
        with pytest.raises(ConfigError, match="cannot be async"):
            await (await cluster.leader()).wait(1).metrics(never)


def test_a_wrong_delay_is_refused_with_its_type_and_the_remedy():
    app = rehearse(App)
    for error, attempt in [
        (BadCommand, lambda: app.jobs.put("a", delay=SPAN).result()),
        (TypeError, lambda: app.jobs.take(timeout=SPAN).result()),
        (TypeError, lambda: app.jobs.take(visibility_timeout=SPAN).result()),
        (TypeError, lambda: app.count().until(timeout=SPAN)),
        (TypeError, lambda: app.make("delay").result()),
        (TypeError, lambda: app.make("scheduled").result()),
        (TypeError, lambda: app.make("inner").result()),
        (TypeError, lambda: advance(app, seconds=SPAN)),
        (TypeError, lambda: rehearse(App, step_ms=SPAN)),
    ]:
        with pytest.raises(error, match=r"not timedelta: pass its \.total_seconds"):
            attempt()
    for attempt in (lambda: app.make("unit").result(), lambda: advance(app, 5)):
        with pytest.raises(TypeError, match="write seconds="):
            attempt()
    with pytest.raises(BadCommand, match="amount must be float, not Decimal"):
        app.add(Decimal(1)).result()


@pytest.mark.slow
async def test_a_timeout_of_result_keeps_a_command_and_cancels_a_take():
    sent, may_answer, is_withdrawn = [], asyncio.Event(), asyncio.Event()

    class Slow:
        async def write(self, call):
            sent.append(type(call).__name__)
            if sent[-1] == "jobs._withdraw":
                return is_withdrawn.set()
            await may_answer.wait()
            return 7

    app = App(Slow())
    add = app.add()
    for call in (add, app.jobs.take()):
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(call.result, 0.05)
    if "jobs._claim" in sent:  # on a slow machine, the take may be cancelled before it begins
        await asyncio.wait_for(is_withdrawn.wait(), 30)
    may_answer.set()
    assert (await asyncio.to_thread(add.result, 30), sent.count("add")) == (7, 1)


def test_a_node_and_the_command_line_say_that_a_method_is_a_procedure():
    machine = machine_type(App)()
    with pytest.raises(NotFound, match="is a procedure"):
        call_from_json(machine, "command", "jobs.take", {})
    with pytest.raises(CliError, match="is a procedure"):
        _find(describe_methods(machine), "jobs.take")
