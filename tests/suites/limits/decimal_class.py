"""A replicated class with decimals. It has no model, so a node decodes its calls on the event loop."""

from collections import deque
from dataclasses import dataclass, make_dataclass
from decimal import Decimal

from raftkit_core import Replicated, command, query

MONTHS = [f"m{number}" for number in range(120)]
Forecast = make_dataclass("Forecast", [(name, Decimal) for name in MONTHS])


@dataclass
class Line:
    price: Decimal
    weight: float


class BudgetOnEveryNode(Replicated, name="budget/1", run_on="all"):
    forecasts: dict[int, Forecast]
    lines: dict[int, Line]
    corrected: dict[int, Line]

    @command
    def put_forecasts(self, rows: list[Forecast]) -> None:
        self.forecasts.update(enumerate(rows))

    @command
    def put_lines(self, rows: list[Line]) -> None:
        self.lines.update(enumerate(rows))

    @command
    def ignore_amounts(self, rows: deque[Decimal]) -> None:
        pass

    @command
    def ignore_floats(self, rows: list[float], fee: Decimal) -> None:
        pass

    @query
    def count(self, rows: list[Decimal]) -> int:
        return len(rows)


class Budget(BudgetOnEveryNode, name="budget/1", run_on="leader"):
    pass
