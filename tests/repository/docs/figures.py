"""The tables of figures in README.md and ``docs/``, made from ``tests/benchmarks/results.md``."""

import re
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import groupby

from benchmarks.cases.beside_etcd import ALONE, BLOCKING, MANY_CALLERS, MANY_CLIENTS, NATIVE, PYTHON, RAFTKIT
from benchmarks.measure import ON_SQLITE
from benchmarks.results import Line, read, table

README_ROWS = {
    f"key writes: {MANY_CALLERS.name}": ("writes", f"durable writes: {MANY_CALLERS.name}"),
    f"key writes: {MANY_CLIENTS.name}": ("writes", f"durable writes: {MANY_CLIENTS.name}"),
    f"key writes: {ALONE.name}": ("writes", f"durable writes: {ALONE.name}"),
    "commands of a class: 64 concurrent requests": ("records", "the realistic command: 64 concurrent requests"),
    "the tutorial's ticket sales: 64 concurrent requests": ("postgres", "a sale: 64 concurrent requests"),
    f"the tutorial's ticket sales: {ALONE.name}": ("postgres", f"a sale: {ALONE.name}"),
}
"""The case and the measurement behind each row of the README."""


def _lines(*cases: str) -> list[Line]:
    return [line for case in cases for line in read()[case].lines]


def _median(line: Line) -> float:
    return float(line.median.replace(",", ""))


def _differ(first: Line, second: Line) -> bool:
    """Whether the range of one side lies above that of the other. A smaller difference counts as noise."""
    return first.bounds[0] > second.bounds[1] or second.bounds[0] > first.bounds[1]


def _rate(theirs: Line, ours: Line) -> str:
    if not _differ(theirs, ours):
        return f"{theirs.median} (within noise)"
    return f"{theirs.median} (**{_median(ours) / _median(theirs):.2f} ×**)"


def _conditions(*cases: str) -> str:
    """The programs, machine and date of these cases, once for each run that measured some of them."""
    runs = defaultdict(list)
    for case in cases:
        runs[read()[case].conditions].append(f"`{case}`")
    if len(runs) == 1:
        return next(iter(runs))
    return "".join(f"- {', '.join(names)}: {text}\n" for text, names in runs.items())


def _with_conditions(render: Callable[..., str], *cases: str) -> str:
    return f"{render(*cases)}\n{_conditions(*cases)}"


def headlines() -> str:
    """raftkit beside the fastest other system of each measurement, or both forms of PostgreSQL, and the hardware."""
    rows, machines = [], {}
    for label, (case, what) in README_ROWS.items():
        ours, *others = (line for line in _lines(case) if line.what == what)
        others = [line for line in others if not line.who.startswith(RAFTKIT)]
        for theirs in others if what == "a sale: 64 concurrent requests" else [max(others, key=_median)]:
            noise = "" if _differ(ours, theirs) else " (within noise)"
            etcd = re.search(r"etcd \d+\.\d+", read()[case].conditions)[0]
            rows.append((label, ours.median, theirs.median + noise, theirs.who.replace("etcd", etcd)))
        machines |= dict.fromkeys(re.findall(r"\d+ cores \(.*\)", read()[case].conditions))
    return (
        f"{table(('per second', RAFTKIT, 'other', 'system'), rows)}\n"
        f"Three nodes and their clients share {' or '.join(machines)}."
        " A majority syncs each of raftkit's writes to disk, in the segment log."
    )


def beside_etcd(*cases: str) -> str:
    """A row for each measurement that etcd has too."""
    lines, rows = _lines(*cases), []
    for ours in (line for line in lines if line.who in (RAFTKIT, BLOCKING)):
        all_of = {line.who: line for line in lines if line.what == ours.what}
        if PYTHON in all_of or NATIVE in all_of:
            what = ours.what + ours.who.removeprefix(RAFTKIT)
            others = [_rate(all_of[who], ours) if who in all_of else "" for who in (PYTHON, NATIVE)]
            rows.append((what, ours.median, *others, all_of[ours.who + ON_SQLITE].median))
    return table(("per second", RAFTKIT, PYTHON, NATIVE, RAFTKIT + ON_SQLITE), rows)


def beside_postgres(case: str) -> str:
    """A row for each step and load, and a column for each side."""
    steps = [list(lines) for _, lines in groupby(_lines(case), lambda line: line.what)]
    rows = [(ours.what, ours.median, *(_rate(each, ours) for each in others)) for ours, *others in steps]
    return table(("per second", *(each.who for each in steps[0])), rows)


def rates(case: str) -> str:
    header = ("what", "how", "per second", "p50 / p99 ms", "server CPU, µs per operation")
    lines = [line for line in _lines(case) if line.unit == "per second"]
    return table(header, [(line.what, line.who, line.median, line.latency, line.cpu) for line in lines])


def sizing() -> str:
    """A column for each state."""
    cells = {tuple(line.what.split(": ")): f"{line.median} {line.unit}" for line in _lines("sizing")}
    states, figures = map(dict.fromkeys, zip(*cells, strict=True))
    return table(("what", *states), [(what, *(cells[state, what] for state in states)) for what in figures])


def values(*cases: str) -> str:
    """Has a column for SQLite if these cases were measured on it too."""
    lines = _lines(*cases)
    on_sqlite = {line.what: f"{line.median} {line.unit}" for line in lines if line.who.endswith(ON_SQLITE)}
    rows = [(line.what, f"{line.median} {line.unit}") for line in lines if not line.who.endswith(ON_SQLITE)]
    if not on_sqlite:
        return table(("what", "measured"), rows)
    return table(("what", "segment log", "SQLite"), [(*row, on_sqlite.get(row[0], "")) for row in rows])


PARTS: dict[str, Callable[[], str]] = {
    "headlines": headlines,
    "records": partial(_with_conditions, rates, "records"),
    "postgres": partial(_with_conditions, beside_postgres, "postgres"),
    "etcd_rates": partial(_with_conditions, beside_etcd, "writes", "reads", "locks"),
    "recovery": partial(_with_conditions, values, "operating", "large-state"),
    "sizing": sizing,
    "growth": partial(values, "growth"),
}
