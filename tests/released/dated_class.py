"""A replicated class with dated timers. The golden files of 0.1.25 and later hold its data: nothing here may change."""

from datetime import datetime, timedelta

from raftkit_core import Replicated, command, query


class Dated(Replicated, name="dated/1"):
    rung: list[datetime]

    @command
    def plan(self, seconds: float) -> None:
        self.at(self.now + timedelta(seconds=seconds), key=str(seconds)).ring()

    @command
    def ring(self) -> None:
        self.rung.append(self.now)

    @query
    def everything(self) -> list[str]:
        return [each.isoformat() for each in self.rung]


DATED_CALLS = {"plan for tomorrow": lambda app: app.plan(86400), "plan for soon": lambda app: app.plan(0.1)}
