"""``results.md``, which has a section for each case. The pages take their figures from it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from .measure import Row

FILE = Path(__file__).with_name("results.md")
HEAD = """# Measurements

From `python -m benchmarks`. [Performance](../../docs/background/performance.md)
explains the rows and says how to repeat it.
"""
COLUMNS = ("what", "who", "median", "unit", "lowest to highest", "p50 / p99 ms", "server CPU, µs per operation")


class Line(msgspec.Struct, frozen=True):
    """A row as the file has it."""

    what: str
    who: str
    median: str
    unit: str
    spread: str
    latency: str
    cpu: str


def table(header: tuple[str, ...], lines: list[tuple[str, ...]]) -> str:
    first, *others = (f"| {' | '.join(cells)} |\n" for cells in (header, *lines))
    return "".join([first, "|---" * len(header) + "|\n", *others])


def cells(rows: list[Row]) -> list[tuple[str, ...]]:
    return [_cells(row) for row in rows]


def render(conditions: str, cases: dict[str, list[tuple[str, ...]]]) -> str:
    sections = [f"## {name}\n\n{table(COLUMNS, lines)}" for name, lines in cases.items()]
    return "\n".join([HEAD, f"{conditions}\n", *sections])


def update(conditions: str, case: str, rows: list[Row], order: Iterable[str]) -> None:
    """Replace the section of ``case``, so that an interrupted run keeps what it has measured."""
    cases = {name: list(map(msgspec.structs.astuple, lines)) for name, lines in read()[1].items()} | {case: cells(rows)}
    FILE.write_text(render(conditions, {name: cases[name] for name in order if name in cases}))


def read() -> tuple[str, dict[str, list[Line]]]:
    """The conditions of the run, and the rows of each case."""
    conditions, *sections = re.split(r"^## ", FILE.read_text().removeprefix(HEAD), flags=re.MULTILINE)
    cases = {}
    for section in sections:
        name, _blank, _header, _rule, *lines = section.strip().split("\n")
        cases[name] = [Line(*(cell.strip() for cell in line.split("|")[1:-1])) for line in lines]
    return conditions.strip(), cases


def _cells(row: Row) -> tuple[str, ...]:
    values = [sample.value for sample in row.samples]
    median = row.median()
    return (
        row.what,
        row.who,
        _number(median.value),
        row.unit,
        f"{_number(min(values))} to {_number(max(values))}" if len(values) > 1 else "",
        "" if median.p50_ms is None else f"{_number(median.p50_ms)} / {_number(median.p99_ms)}",
        _number(median.cpu_us),
    )


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.{1 if value >= 10 else 2}f}"
