"""The tables of README.md and ``docs/performance.md``, made from ``tests/benchmarks/results.md``."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.cases.beside_etcd import ALONE, BLOCKING, MANY_CALLERS, NATIVE, PYTHON, RAFTKIT
from benchmarks.cases.operating import FAILOVER, IDLE
from benchmarks.measure import ON_SQLITE
from benchmarks.results import Line, read, table

Cell = Callable[[Line, Line], str]
"""Formats the table cell of a compared system, given its result line and raftkit's result line."""
HEADLINES = (
    f"durable writes: {MANY_CALLERS.name}",
    f"durable writes: {ALONE.name}",
    f"linearizable reads: {MANY_CALLERS.name}",
)


def _lines(*cases: str) -> list[Line]:
    return [line for case in cases for line in read()[1][case]]


def _rate(line: Line, ours: Line) -> str:
    if line is ours:
        return line.median
    mine, theirs = (float(each.median.replace(",", "")) for each in (ours, line))
    return f"{line.median} (**{mine / theirs:.2f} ×**)"


def beside_etcd(heading: str, cell: Cell, *, brief: bool = False) -> str:
    """A row for each measurement of raftkit. ``brief`` leaves out SQLite, and all rows but those of ``HEADLINES``."""
    lines = _lines("writes", "reads", "locks")
    rows = [(heading, RAFTKIT, PYTHON, NATIVE, RAFTKIT + ON_SQLITE)]
    for ours in (line for line in lines if line.who in (RAFTKIT, BLOCKING)):
        all_of = {line.who: line for line in lines if line.what == ours.what}
        what, on_sqlite = ours.what + ours.who.removeprefix(RAFTKIT), all_of[ours.who + ON_SQLITE]
        others = [cell(all_of[who], ours) if who in all_of else "" for who in (PYTHON, NATIVE)]
        if not brief or what in HEADLINES:
            rows.append((what, cell(ours, ours), *others, cell(on_sqlite, on_sqlite)))
    header, *rows = [row[:-1] if brief else row for row in rows]
    return table(header, rows)


def headlines() -> str:
    found = {line.what: line.median for line in _lines("operating") if line.who == RAFTKIT}
    conditions = re.sub(r", PySyncObj [\d.]*\d", "", read()[0])
    return (
        f"{beside_etcd('per second', _rate, brief=True)}\n{conditions}\n\n"
        f"After the leader is killed, a client writes again in {found[FAILOVER]} s."
        f" An idle node uses {found[IDLE]} % of a core."
    )


def rates(case: str) -> str:
    header = ("what", "how", "per second", "p50 / p99 ms", "server CPU, µs per operation")
    return table(header, [(line.what, line.who, line.median, line.latency, line.cpu) for line in _lines(case)])


def values(*cases: str) -> str:
    """Has a column for SQLite if these cases were measured on it too."""
    lines = _lines(*cases)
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
    "headlines": headlines,
    "conditions": lambda: read()[0],
    "etcd_rates": partial(beside_etcd, "per second", _rate),
    "etcd_cpu": partial(beside_etcd, "server CPU, µs per operation", lambda line, _: line.cpu),
    "etcd_latency": partial(beside_etcd, "p50 / p99 ms", lambda line, _: line.latency),
    "classes": partial(rates, "classes"),
    "choices": partial(rates, "choices"),
    "operating": partial(values, "operating", "lock-queue", "large-state", "many-keys"),
    "containers": containers,
    "previous_release": partial(values, "previous-release"),
    "groups": partial(values, "groups"),
}
