"""The seeds that once found a bug pass."""

import pytest

from selftest.harnesses import HARNESSES
from selftest.regressions import REGRESSIONS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", REGRESSIONS, ids=lambda case: f"{case.ring}-{case.profile}-{case.seed}")
@pytest.mark.thorough(unless="^engine-mixed-646$")
def test_a_seed_that_once_failed_passes(case):
    harness = HARNESSES[case.ring]
    report = harness.run(harness.plan(case.seed, case.profile, seconds=case.seconds))
    assert report.violation is None
    assert report.is_passed
