"""``self.now`` and ``self.at``: a dated timer fires once, never early, and also after an outage."""

from datetime import UTC, datetime, timedelta

import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.testing import Simulation, advance, rehearse


class Alarm(Replicated, name="alarm/1"):
    late_seconds: list[float]

    @command
    def set(self, seconds: float) -> None:
        when = self.now + timedelta(seconds=seconds)
        self.at(when).ring(when)

    @command
    def ring(self, when: datetime) -> None:
        self.late_seconds.append((self.now - when).total_seconds())

    @query
    def rung(self) -> list[float]:
        return self.late_seconds

    @query
    def date(self) -> datetime:
        return self.now


def test_a_rehearsal_moves_the_date():
    alarm = rehearse(Alarm, now=datetime(2030, 1, 1, tzinfo=UTC), step_ms=0)
    alarm.set(86_400)
    advance(alarm, seconds=86_399)
    assert alarm.rung().result() == []
    advance(alarm, seconds=1)
    assert (alarm.rung().result(), alarm.date().result()) == ([0], datetime(2030, 1, 2, tzinfo=UTC))


class Moment(datetime):
    """Like pendulum's, its differences are objects of its own."""

    def __sub__(self, other):
        return object()

    __rsub__ = __sub__


@pytest.mark.parametrize(
    ("when", "rung"), [(Moment(2030, 1, 2, tzinfo=UTC), [0]), (datetime.max.replace(tzinfo=UTC), [])]
)
def test_a_timer_takes_a_subclass_and_the_last_date(when, rung):
    class Special(Alarm):
        @command
        def set_special(self) -> None:
            self.at(when).ring(datetime(2030, 1, 2, tzinfo=UTC))

    alarm = rehearse(Special, now=datetime(2030, 1, 1, tzinfo=UTC))
    alarm.set_special()
    advance(alarm, seconds=100_000)
    assert alarm.rung().result() == rung


def test_dates_need_commands_that_run_on_the_leader():
    class Everywhere(Alarm, run_on="all"):
        pass

    with pytest.raises(CommandRejected, match="run on the leader"):
        rehearse(Everywhere).set(1)


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_the_time_of_an_outage_counts():
    async with Simulation(0, 3, machine=Alarm) as cluster:
        for seconds in 50, 130:
            await Alarm(cluster).set(seconds)
        for node in cluster.ids:
            cluster.crash(node)
        await cluster.run_for(100)
        for node in cluster.ids:
            await cluster.restart(node)
        await cluster.run_for(40)
        overdue, on_time = await Alarm(cluster).rung()
    assert 50 < overdue < 60
    assert 0 <= on_time < 2
