"""The tables of README.md and ``docs/reference/performance.md``, made from ``tests/benchmarks/results.md``."""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import groupby
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.cases.beside_etcd import BLOCKING, HEADLINES, NATIVE, PYTHON, RAFTKIT
from benchmarks.cases.operating import FAILOVER, IDLE
from benchmarks.measure import ON_SQLITE
from benchmarks.results import Line, read, table


def _lines(*cases: str) -> list[Line]:
    return [line for case in cases for line in read()[case].lines]


def _differ(first: tuple[float, float], second: tuple[float, float]) -> bool:
    """Whether all runs of one side lie above all runs of the other. A smaller difference counts as noise."""
    return first[0] > second[1] or second[0] > first[1]


def _rate(line: Line, ours: Line) -> str:
    if not _differ(line.bounds, ours.bounds):
        return f"{line.median} (within noise)"
    return f"{line.median} (**{_ratio(ours.median, line.median)}**)"


def _with_noise(header: tuple[str, ...], rows: list[tuple[str, ...]], noisy: list[str]) -> str:
    listed = "".join(f"- {each}\n" for each in noisy)
    return table(header, rows) + (f"\nNo difference beyond the noise:\n\n{listed}" if noisy else "")


def conditions() -> str:
    cases = defaultdict(list)
    for name, section in read().items():
        cases[section.conditions].append(f"`{name}`")
    if len(cases) == 1:
        return next(iter(cases))
    return "".join(f"- {', '.join(names)}: {text}\n" for text, names in cases.items())


def beside_etcd(*, brief: bool = False) -> str:
    """A row for each measurement of raftkit. ``brief`` leaves out SQLite, and all rows but those of ``HEADLINES``."""
    lines = _lines("writes", "reads", "locks")
    rows = [("per second", RAFTKIT, PYTHON, NATIVE, RAFTKIT + ON_SQLITE)]
    for ours in (line for line in lines if line.who in (RAFTKIT, BLOCKING)):
        all_of = {line.who: line for line in lines if line.what == ours.what}
        what, on_sqlite = ours.what + ours.who.removeprefix(RAFTKIT), all_of[ours.who + ON_SQLITE]
        others = [_rate(all_of[who], ours) if who in all_of else "" for who in (PYTHON, NATIVE)]
        if not brief or what in HEADLINES:
            rows.append((what, ours.median, *others, on_sqlite.median))
    header, *rows = [row[:-1] if brief else row for row in rows]
    return table(header, rows)


def beside_postgres() -> str:
    """A row for each step and load, and a column for each side."""
    steps = [list(lines) for _, lines in groupby(_lines("postgres"), lambda line: line.what)]
    rows = []
    for ours, *others in steps:
        cpu = " / ".join(each.cpu for each in (ours, *others))
        rows.append((ours.what, ours.median, *(_rate(each, ours) for each in others), cpu))
    return table(("per second", *(each.who for each in steps[0]), "server CPU of the three, µs"), rows)


def sales() -> str:
    """The rows of :func:`beside_postgres` for a whole sale and for a look-up, without CPU times."""
    steps = [list(lines) for _, lines in groupby(_lines("postgres"), lambda line: line.what)]
    rows = [
        (ours.what, ours.median, *(_rate(each, ours) for each in others))
        for ours, *others in steps
        if ours.what.startswith(("a sale", "a look-up"))
    ]
    return table(("per second", *(each.who for each in steps[0])), rows)


def headlines() -> str:
    found = {line.what: line.median for line in _lines("operating") if line.who == RAFTKIT}
    of_the_run = re.sub(r", PySyncObj [\d.]*\d", "", read()["writes"].conditions)
    return (
        f"{beside_etcd(brief=True)}\n{of_the_run}\n\n"
        f"After the leader is killed, a client writes again in {found[FAILOVER]} s."
        f" An idle node uses {found[IDLE]} % of a core."
    )


def rates(case: str) -> str:
    header = ("what", "how", "per second", "p50 / p99 ms", "server CPU, µs per operation")
    lines = [line for line in _lines(case) if line.unit == "per second"]
    return table(header, [(line.what, line.who, line.median, line.latency, line.cpu) for line in lines])


def _ratio(cell: str, base: str) -> str:
    return f"{float(cell.replace(',', '')) / float(base.replace(',', '')):.2f} ×"


def choices() -> str:
    """The first line of each load has the default settings."""
    rows, noisy = [], []
    for what, (base, *others) in groupby(_lines("choices"), lambda line: line.what):
        for each in others:
            if _differ(each.bounds, base.bounds):
                rows.append((what, each.who, _ratio(each.median, base.median), _ratio(each.cpu, base.cpu)))
            else:
                noisy.append(f"{what}, {each.who}")
    return _with_noise(("what", "how", "rate", "server CPU per operation"), rows, noisy)


def beside_previous_release() -> str:
    lines = _lines("previous-release-headlines")
    rows = [(line.what, line.median, line.spread) for line in lines if _differ(line.bounds, (1, 1))]
    noisy = [line.what for line in lines if not _differ(line.bounds, (1, 1))]
    return _with_noise(("what", lines[0].unit, "lowest to highest"), rows, noisy)


def sizing() -> str:
    """A column for each state."""
    cells = {tuple(line.what.split(": ")): f"{line.median} {line.unit}" for line in _lines("sizing")}
    states, figures = map(dict.fromkeys, zip(*cells, strict=True))
    return table(("what", *states), [(what, *(cells[state, what] for state in states)) for what in figures])


def realistic_command() -> str:
    dataclasses, models, theirs, alone, *_ = _lines("records")
    return (
        f"A command that changes a record and two more containers, and returns the record, runs {dataclasses.median}"
        f" times a second with 64 callers\n({models.median} with pydantic models), and {alone.median} times with one."
        f" PySyncObj, which does not sync to disk, reaches {theirs.median} with 64 callers."
    )


def values(*cases: str) -> str:
    """Has a column for SQLite if these cases were measured on it too. Comparisons with a release are left out."""
    lines = [line for line in _lines(*cases) if not re.search(r" of \d+\.\d+\.\d+$", line.unit)]
    on_sqlite = {line.what: f"{line.median} {line.unit}" for line in lines if line.who.endswith(ON_SQLITE)}
    rows = [(line.what, f"{line.median} {line.unit}") for line in lines if not line.who.endswith(ON_SQLITE)]
    if not on_sqlite:
        return table(("what", "measured"), rows)
    return table(("what", "segment log", "SQLite"), [(*row, on_sqlite.get(row[0], "")) for row in rows])


def containers() -> str:
    """A row for each container, from its seven measurements."""
    lines, rows = _lines("containers"), []
    for first in range(0, len(lines), 7):
        few, many, _, writing, writing_alone, restoring, restoring_alone = lines[first : first + 7]
        name, operation = few.what.split(" with 1,000 items: ")
        rows.append(
            (
                f"{name}: {operation}",
                *(f"{line.median} {line.unit}" for line in (few, many)),
                f"{writing.median} ms ({writing_alone.median} ms)",
                f"{restoring.median} ms ({restoring_alone.median} ms)",
            )
        )
    header = ("what", "1,000 items", "1,000,000 items", "longest step of writing a snapshot", "and of restoring one")
    return table(header, rows)


PARTS: dict[str, Callable[[], str]] = {
    "realistic_command": realistic_command,
    "headlines": headlines,
    "conditions": conditions,
    "etcd_rates": beside_etcd,
    "records": partial(rates, "records"),
    "postgres": beside_postgres,
    "sales": sales,
    "previous_release": beside_previous_release,
    "scans": partial(values, "scans"),
    "sizing": sizing,
    "growth": partial(values, "growth"),
    "classes": partial(rates, "classes"),
    "watchers": partial(rates, "watchers"),
    "ranges": partial(rates, "ranges"),
    "narrow_link": partial(values, "narrow-link"),
    "choices": choices,
    "operating": partial(values, "operating", "lock-queue", "large-state", "many-keys"),
    "containers": containers,
    "groups": partial(values, "groups"),
}
