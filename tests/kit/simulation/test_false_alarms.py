"""Runs in which the nodes behaved correctly, but for which the simulator once reported a violation."""

import pytest

from raftkit_core.testing.simulation.runtime_scenario import RuntimeScenario
from raftkit_core.testing.simulation.script import LEADER, RuntimeAction
from selftest.engines import run as engine_run
from selftest.nodes.run import run, run_seed

pytestmark = pytest.mark.slow


@pytest.mark.thorough
def test_retiring_a_copied_store_whose_stopped_original_lacked_entries_is_no_violation() -> None:
    assert run_seed(912269, "stores").violation is None


@pytest.mark.thorough
def test_an_old_release_may_refuse_a_level_that_only_its_own_node_committed() -> None:
    assert run_seed(912247, "upgrades").violation is None


@pytest.mark.thorough
def test_a_wrong_state_that_reaches_most_voters_unnoticed_just_after_the_faults_need_not_be_mended() -> None:
    assert run_seed(42000021, "soundness").violation is None


@pytest.mark.thorough
def test_a_write_may_fail_before_the_leader_has_announced_the_commit_of_the_entry_that_replaced_it() -> None:
    assert run_seed(145250191, seconds=60.0).violation is None


@pytest.mark.thorough
def test_a_vote_request_may_leave_after_its_sender_has_learned_of_its_removal() -> None:
    assert engine_run.run_seed(28124586).violation is None


def test_a_state_machine_that_hangs_when_its_node_is_wiped_applies_nothing_afterwards() -> None:
    actions = [
        RuntimeAction(0.1, "hang_machine", LEADER, for_s=2.0),
        RuntimeAction(0.2, "put", LEADER, client="c1", key="k", value="v"),
        RuntimeAction(0.5, "wipe", LEADER, for_s=3.0),
    ]
    assert run(RuntimeScenario(seed=1, voters=3, actions=actions, seconds=2.5, ends_early=True)).violation is None
