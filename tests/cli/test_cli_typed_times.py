"""Dates, times and durations are read as people mean them on each way in, or refused with a right example."""

import json
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from functools import partial
from typing import Annotated, Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import msgspec
import pytest
from pydantic import BaseModel

from raftkit_core import Replicated, command, index, query
from raftkit_core.state_machine.simple import SimpleStateMachine

pytestmark = pytest.mark.slow


class Visit(BaseModel):
    when: datetime
    guests: int = 0
    notes: dict[str, datetime] | dict[str, Any] = {}


@dataclass
class Shift:
    begins: time
    days: dict[datetime, str]
    note: str = ""


class Diary(Replicated, name="diary/1"):
    visits: dict[int, Visit]
    shifts: dict[int, Shift] = {}  # noqa: RUF012
    by_begin = index(shifts, lambda shift: shift.begins)
    by_note = index(shifts, lambda shift: shift.note)
    due: datetime | None

    @command
    def remind(self, when: datetime | None) -> str:
        self.due = when
        return str(when)

    @command
    def visit(self, visit: Visit) -> str:
        self.visits[1] = visit
        return str(visit.when)

    @command
    def plan(self, shift: Shift) -> str:
        self.shifts[1] = shift
        return f"{shift.begins} {min(shift.days)} {shift.note}"

    @query
    def show(self, day: date = date.min, zoned: Annotated[datetime, msgspec.Meta(tz=True)] | None = None) -> str:
        return f"{self.due} {zoned}"

    @query
    def seconds(self, delay: timedelta) -> float:
        return delay.total_seconds()


class Ring(msgspec.Struct):
    at: datetime


class Alarm(SimpleStateMachine):
    command_type = query_type = Ring
    state_type = int

    def apply(self, command):
        return str(command.at)

    query = apply

    def get_state(self):
        return 0

    def set_state(self, state):
        pass


@pytest.fixture(scope="module")
def url(serving):
    with serving(Diary) as url:
        yield url


@pytest.fixture
def run(raftkit, url):
    return partial(raftkit, "--timeout", "30s", "--yes", endpoint=url)


def posted(url, body):
    request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    try:
        response = build_opener(ProxyHandler({})).open(request, timeout=30)
    except HTTPError as error:
        response = error
    with response:
        return response.read().decode()


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("2031-05-06T09:30", "2031-05-06 09:30:00"),
        ("2031-05-06 09:30+02:00", "2031-05-06 07:30:00+00:00"),
        ("2031-05-06T09:30Z", "2031-05-06 09:30:00+00:00"),
    ],
)
@pytest.mark.thorough(unless=r"2031-05-06T09:30Z-2031-05-06 09:30:00\+00:00")
def test_a_time_may_lack_its_seconds(run, url, typed, meant):
    assert run("call", "remind", f"when={typed}").stdout == f"{meant}\n"
    assert meant in posted(f"{url}/v1/commands/remind", {"when": typed})
    for words in ("call", "remind", "--each", "when"), ("state", "set", "due", f'"{typed}"'):
        run("call", "remind", "when:=null")
        assert run(*words, stdin=f'"{typed}"').exit_code == 0
        assert run("call", "show").stdout == f"{meant} None\n"


def test_times_are_completed_in_records_and_keys_but_text_stays(run):
    shift = {"begins": "09:30", "days": {"2031-05-06T09:30": ""}, "note": "09:30"}
    assert run("call", "plan", f"shift={json.dumps(shift)}").stdout == "09:30:00 2031-05-06 09:30:00 09:30\n"
    for words in ("by_begin", "09:30"), ("by_note", '"09:30"'):
        assert json.loads(run("state", "get", *words).stdout)["count"] == 1


def test_a_custom_state_machine_takes_such_times_too(serving):
    with serving(Alarm) as url:
        for route, field in ("write", "command"), ("read", "query"):
            assert "2031-05-06 09:30:00" in posted(f"{url}/v1/{route}", {field: {"at": "2031-05-06T09:30"}})
            assert "like 2030-01-02T09:30:00" in posted(f"{url}/v1/{route}", {field: {"at": "6 May"}})


@pytest.mark.parametrize(
    ("words", "example"),
    [
        (["remind", "when=6.5.2031"], "2030-01-02T09:30:00"),
        (["remind", "when=2031-05-06T25:30"], "2030-01-02T09:30:00"),
        (["show", "day=5/6/2031"], "2030-01-02"),
        (["show", "zoned=2031-05-06T09:30"], "2030-01-02T09:30:00+01:00"),
        (["visit", 'visit={"when": "tomorrow"}'], "2030-01-02T09:30:00"),
        (["plan", 'shift={"begins": "9 am", "days": {}}'], "09:30:00"),
    ],
)
def test_a_refused_date_shows_a_right_one(run, words, example):
    refused = run("call", *words)
    assert refused.exit_code == 2
    assert refused.stderr.splitlines()[0].endswith(f"; write it like {example}")


def test_another_mistake_beside_a_right_date_shows_none(run):
    refused = run("call", "plan", 'shift={"begins": "09:30", "days": {}, "note": 7}')
    assert ("$.note" in refused.stderr, "write it like" in refused.stderr) == (True, False)
    refused = run("call", "visit", 'visit={"when": 1935826200, "guests": "many"}')
    assert ("guests" in refused.stderr, "write it like" in refused.stderr) == (True, False)


@pytest.mark.parametrize("number", ['"20310506"', "20310506", "45000.5"])
def test_the_command_line_reads_no_compact_date_as_unix_time(run, url, number):
    visit = f'{{"when": {number}}}'
    for words in (
        ("call", "visit", f"visit={visit}"),
        ("call", "visit", "--each", "visit"),
        ("state", "set", "visits", "1", visit),
    ):
        refused = run(*words, stdin=visit)
        assert (refused.exit_code != 0, "such as 2030-01-02 09:30:00, not the number" in refused.stderr) == (True, True)
    assert "1970-" in posted(f"{url}/v1/commands/visit", {"visit": json.loads(visit)}), "HTTP keeps pydantic's rule"


def test_a_model_still_takes_unix_time(run):
    assert (
        run("call", "visit", 'visit={"when": 1935826200, "notes": {"n": [5], "m": 5}}').stdout
        == "2031-05-06 09:30:00+00:00\n"
    )
    assert run("state", "set", "visits", "1", '{"when": 1935826200}').exit_code == 0


def test_a_capital_m_is_refused_in_options_and_arguments(run):
    for words in ("--timeout", "6M", "status"), ("call", "seconds", "delay=6M"):
        assert "6M could be months or minutes" in run(*words).stderr
    assert [run("call", "seconds", f"delay={text}").stdout for text in ("6m", "PT6M")] == ["360.0\n"] * 2
