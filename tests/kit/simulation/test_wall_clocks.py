"""Wall clocks are for information only: setting one changes the ages that entries carry, but no step of a run."""

import msgspec
import pytest

from raftkit_core.testing.simulation import faults
from raftkit_core.testing.simulation.runtime_scenario import plan
from raftkit_core.testing.simulation.script import RuntimeAction
from raftkit_core.testing.simulation.trace import Trace
from selftest.nodes import run as runtime_run
from selftest.report import SeedReport

pytestmark = pytest.mark.slow


def test_setting_wall_clocks_does_not_change_a_run(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = plan(3, "swarm", seconds=4.0)
    dates = [RuntimeAction(0.2 + number * 0.45, "set_wall", f"n{1 + number % 3}", pick=number) for number in range(8)]
    kept = [action for action in scenario.actions if action.kind != "set_wall"]
    actions = sorted([*kept, *dates], key=lambda action: action.at_s)

    def with_jumps(*jumps: float) -> tuple[SeedReport, list]:
        steps = []
        monkeypatch.setattr(Trace, "event", lambda self, kind, node, *_: steps.append((self.now(), kind, node)))
        monkeypatch.setattr(faults, "WALL_JUMPS", jumps)
        return runtime_run.run(msgspec.structs.replace(scenario, actions=actions)), steps

    (jumping, steps), (standing, same_steps) = with_jumps(*faults.WALL_JUMPS), with_jumps(0.0)
    assert jumping.violation is None
    assert jumping.coverage["action.set_wall"] == len(dates)
    assert len(steps) > 100
    assert (steps, jumping.coverage) == (same_steps, standing.coverage)
