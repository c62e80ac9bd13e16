"""A generic part with a procedure, and a class that holds two of them."""

from collections import deque

from raftkit_core import Part, Replicated, command, procedure, query
from raftkit_core.testing import rehearse


class Recent[T](Part):
    items: deque[T] = deque(maxlen=100)  # noqa: RUF012 - it is never shared

    @command
    def add(self, item: T) -> None:
        self.items.append(item)

    @query
    def last(self) -> T | None:
        return self.items[-1] if self.items else None

    @procedure
    async def other_than(self, item: T) -> T | None:
        return await self.last().until(lambda last: last != item)


class Sensors(Replicated, name="sensors/1"):
    degrees: Recent[float]
    alarms: Recent[str]

    @command
    def measure(self, degrees: float) -> None:
        self.degrees.add(degrees).result()
        if degrees > 90:
            self.alarms.add("too hot").result()


def test_heat_raises_an_alarm() -> None:
    sensors = rehearse(Sensors)
    sensors.measure(95).result()
    assert sensors.alarms.other_than("all clear").result() == "too hot"
