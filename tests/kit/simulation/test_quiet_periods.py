"""Some seeds of every profile have minutes without a client's request."""

from itertools import pairwise

import msgspec
import pytest

from raftkit_core.testing.simulation.quiet_periods import has_quiet_periods, with_quiet_periods
from raftkit_core.testing.simulation.script import EngineAction
from selftest.harnesses import HARNESSES
from selftest.nodes.run import CLIENT_OPERATIONS
from selftest.regressions import REGRESSIONS
from selftest.shrink import shrink

QUIET_SEEDS = [seed for seed in range(130) if has_quiet_periods(seed)]
REQUESTS = CLIENT_OPERATIONS | {"write", "read", "lease_read"}


def longest_pause(scenario):
    times = [0.0, *(action.at_s for action in scenario.actions if action.kind in REQUESTS), scenario.seconds]
    return max(later - earlier for earlier, later in pairwise(times))


@pytest.mark.parametrize("ring", sorted(HARNESSES))
def test_every_profile_has_seeds_with_a_quiet_minute(ring):
    harness = HARNESSES[ring]
    for profile in sorted({*harness.profiles} - {"soundness"}):  # its judge needs a write every few seconds
        assert longest_pause(harness.plan(QUIET_SEEDS[0], profile, seconds=5.0)) > 60, profile
        assert harness.plan(QUIET_SEEDS[0] + 1, profile, seconds=5.0).seconds == 5.0, profile


def test_quiet_periods_come_before_and_among_faults_and_keep_the_order_of_requests():
    given = [EngineAction(at / 10, kind, pick=at) for at in range(100) for kind in ("write", "crash")]
    seen = set()
    for seed in QUIET_SEEDS:
        actions, seconds, periods = with_quiet_periods(seed, given, 10.0, {"write"})
        assert [each.pick for each in actions if each.kind == "write"] == list(range(100))
        assert len(actions) == len(given)
        assert actions[-1].at_s < seconds
        for begin_s, end_s in periods:
            within = {each.kind for each in actions if begin_s < each.at_s < end_s - 0.002}
            assert within <= {"crash"}
            seen |= {"among" if begin_s else "before", "with faults" if within else "without faults"}
    assert seen == {"before", "among", "with faults", "without faults"}


def test_regression_seeds_play_what_they_were_recorded_for():
    assert not [each for each in REGRESSIONS if has_quiet_periods(each.seed) and each.profile != "soundness"]


@pytest.mark.parametrize(("needed_s", "left_s"), [(0.1, 0.5), (10.0, 20.0), (90.0, 100.0)])
def test_shrinking_keeps_only_as_much_of_a_quiet_period_as_the_failure_needs(needed_s, left_s):
    actions = [EngineAction(1.0, "crash"), EngineAction(101.0, "write")]
    given = msgspec.structs.replace(HARNESSES["engine"].plan(0), actions=actions, seconds=105.0)

    def pause(scenario):
        return scenario.actions[1].at_s - scenario.actions[0].at_s if len(scenario.actions) == 2 else 0.0

    assert pause(shrink(given, lambda shorter: pause(shorter) >= needed_s).scenario) == left_s
