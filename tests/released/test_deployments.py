"""The programs of ``deployments.py`` work. A release with known bugs shows that they can fail."""

import json
import shutil
import sys
from pathlib import Path

import clean_commands
import pytest
from old_version import NEWEST

pytestmark = [pytest.mark.released, pytest.mark.timeout(400)]

needs_nginx = pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")
PROGRAMS = [
    pytest.param("named proxies", marks=needs_nginx),
    pytest.param("advertised proxies", marks=needs_nginx),
    "development mode",
    "slowing disk",
]


def failures(python, program, folder):
    options = ("-X", "dev", "-W", "error") if program == "development mode" else ()
    script = Path(__file__).with_name("deployments.py")
    outcomes = json.loads(clean_commands.run(python, *options, script, program, folder, cwd=folder, seconds=380))
    assert outcomes
    return {step: outcome for step, outcome in outcomes.items() if outcome != "ok"}


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("version", [NEWEST])
@pytest.mark.thorough(unless="development mode")
def test_every_step_works_today(version, program, tmp_path):
    assert failures(sys.executable, program, tmp_path) == {}


@pytest.mark.parametrize(("program", "step"), [("development mode", "large body"), ("slowing disk", "one node")])
def test_the_programs_find_what_0_1_22_broke(python_0_1_22, program, step, tmp_path):
    assert step in failures(python_0_1_22, program, tmp_path)
