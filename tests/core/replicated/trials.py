"""A class whose commands and timers tell the date."""

from datetime import datetime, timedelta

from raftkit_core import Replicated, command, query

HOUR = 3600
DAY = 24 * HOUR
YEAR = 365 * DAY


class Trials(Replicated, name="trials/1"):
    begun: int
    late_seconds: list[int]

    @command
    def begin(self, seconds: float = YEAR / 2) -> float:
        self.begun += 1
        end = self.now + timedelta(seconds=seconds)
        self.at(end).end(end)
        return self.now.timestamp()

    @command
    def end(self, when: datetime) -> None:
        self.late_seconds.append(round((self.now - when).total_seconds()))

    @query
    def ended(self) -> list[int]:
        return self.late_seconds

    @query
    def date(self) -> float:
        return self.now.timestamp()
