"""The fault-injection tests in ``docs/examples`` pass, and need no pytest plugin other than raftkit's."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "docs" / "examples"


@pytest.mark.thorough
def test_the_bank_and_the_box_office_are_tested_under_faults(tmp_path: Path) -> None:
    shutil.copytree(EXAMPLES / "boxoffice/src/boxoffice", tmp_path / "boxoffice")
    shutil.copy(EXAMPLES / "boxoffice/tests/test_office.py", tmp_path)
    for name in ("bank.py", "test_bank.py"):
        (tmp_path / name).write_text((EXAMPLES / name).read_text())
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "raftkit_core.testing.pytest_plugin", str(tmp_path)],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=150,
    )
    assert done.returncode == 0, done.stdout
    assert "5 passed" in done.stdout
