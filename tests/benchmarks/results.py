"""``results.md``, which has a section for each case. The pages take their figures from it.

A run replaces the conditions and the table of its case, and keeps all other text.
"""

import math
import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from .measure import Row

FILE = Path(__file__).with_name("results.md")
COLUMNS = ("what", "who", "median", "unit", "range", "p50 / p99 ms", "server CPU, µs per operation")
CONFIDENCE = 0.9


class Line(msgspec.Struct, frozen=True):
    """A row as the file has it."""

    what: str
    who: str
    median: str
    unit: str
    spread: str
    latency: str
    cpu: str

    @property
    def bounds(self) -> tuple[float, float]:
        """The ends of the range."""
        values = [float(each.replace(",", "")) for each in (self.spread or self.median).split(" to ")]
        return values[0], values[-1]


class Section(msgspec.Struct, frozen=True):
    """The rows of one case, the machine, programs and date of their run, and the notes below the table."""

    conditions: str
    lines: list[Line]
    notes: str = ""


def table(header: tuple[str, ...], lines: list[tuple[str, ...]]) -> str:
    first, *others = (f"| {' | '.join(cells)} |\n" for cells in (header, *lines))
    return "".join([first, "|---" * len(header) + "|\n", *others])


def section(conditions: str, rows: list[Row]) -> Section:
    return Section(conditions, [Line(*_cells(row)) for row in rows])


def render(sections: dict[str, Section]) -> str:
    texts = []
    for name, each in sections.items():
        texts += [
            f"## {name}\n",
            f"{each.conditions}\n",
            table(COLUMNS, list(map(msgspec.structs.astuple, each.lines))),
        ]
        if each.notes:
            texts.append(f"{each.notes}\n")
    return "\n".join(texts)


def update(case: str, section: Section, order: Iterable[str]) -> None:
    """Replace the figures of ``case``, so that an interrupted run keeps what it has measured."""
    sections = read()
    sections[case] = msgspec.structs.replace(section, notes=sections.get(case, section).notes)
    head = FILE.read_text().partition("\n## ")[0]
    cases = render({name: sections[name] for name in order if name in sections})
    FILE.write_text(f"{head}\n{cases}")


def read() -> dict[str, Section]:
    sections = {}
    for text in re.split(r"^## ", FILE.read_text(), flags=re.MULTILINE)[1:]:
        name, conditions, rows, *notes = text.strip().split("\n\n")
        lines = [Line(*(cell.strip() for cell in line.split("|")[1:-1])) for line in rows.split("\n")[2:]]
        sections[name] = Section(conditions, lines, "\n\n".join(notes))
    return sections


def _cells(row: Row) -> tuple[str, ...]:
    values = sorted(sample.value for sample in row.samples)
    if row.unit == "per second":
        values = _confidence_interval(values)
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


def _confidence_interval(values: list[float]) -> list[float]:
    """The sorted runs between which the true median lies. Unlike the range of all runs, it narrows with more turns.

    Each run is below the median with a chance of one half, so their number has a binomial distribution.
    """
    count, dropped = len(values), 0
    while 1 - 2 * sum(math.comb(count, below) for below in range(dropped + 2)) / 2**count >= CONFIDENCE:
        dropped += 1
    return values[dropped : count - dropped]


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.{1 if value >= 10 else 2}f}"
