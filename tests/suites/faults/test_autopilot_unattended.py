"""Autopilot with real processes, TLS and DNS. The steps and their checks are in ``unattended.py``."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

ISOLATED = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
"""Runs a program in namespaces of its own. When it ends, so do the nodes that it has started."""


def test_a_cluster_scales_heals_and_is_replaced_without_losing_a_write(tmp_path: Path) -> None:
    if shutil.which("unshare") is None or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        pytest.skip("needs Linux, root and the command unshare")
    done = subprocess.run(
        [*ISOLATED, sys.executable, Path(__file__).with_name("unattended.py")],
        cwd=tmp_path,
        env=os.environ | {"RAFTKIT_CONFIG_DIR": str(tmp_path / "config")},
        timeout=880,
    )
    assert done.returncode == 0, "\n".join(log.read_text() for log in sorted(tmp_path.glob("*.log")))
