"""What the fixtures give to an application in place of its client. Only the test's end closes them."""

from functools import cached_property

from raftkit_core.node.blocking import SyncRaft
from raftkit_core.testing.simulation.sim_environment import SimClock
from raftkit_core.testing.simulation.simulation import Simulation


class FixtureNode(SyncRaft):
    """A second handle of ``node``."""

    def __init__(self, node: SyncRaft) -> None:
        self._node = node
        self._raft = node._raft
        self._thread = node._thread

    def __exit__(self, *exc_info: object) -> None:
        """The node goes on, as a cluster does when a client leaves."""

    def close(self) -> None:
        """The node goes on, as a cluster does when a client leaves."""

    def shutdown(self) -> None:
        self._node.shutdown()


class FixtureCluster(Simulation):
    """Its clocks are exact until the test asks for faults, so that keys and timers are on time."""

    _is_disturbed = False

    async def __aexit__(self, *exc_info: object) -> None:
        """The cluster goes on when a client leaves."""

    @cached_property
    def _drifting_rates(self) -> dict[SimClock, float]:
        return {}

    def clock_of(self, owner: str) -> SimClock:
        clock = super().clock_of(owner)
        if self._faults is None and not self._is_disturbed and clock not in self._drifting_rates:
            self._drifting_rates[clock] = clock.rate
            clock._set_rate(1.0)
        return clock

    async def disturb(self, seconds: float, *, profile: str = "swarm") -> None:
        self._is_disturbed = True
        for clock, rate in self._drifting_rates.items():
            clock._set_rate(rate)
        await super().disturb(seconds, profile=profile)
