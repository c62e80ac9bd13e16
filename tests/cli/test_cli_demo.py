"""The default run's one real cluster: three processes with the command line and HTTP, and a killed leader."""

import os
import subprocess
import sys


def test_demo_prints_its_steps_and_pass(tmp_path):
    environment = os.environ | {"RAFTKIT_CONFIG_DIR": str(tmp_path), "NO_COLOR": "1", "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "raftkit_cli", "demo", "--deadline", "150s"]
    done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("PASS  200 writes acknowledged, 0 lost")
    for word in ("elected LEADER", "kill -9", "acknowledged", "restarted", "same state at index"):
        assert word in done.stderr
