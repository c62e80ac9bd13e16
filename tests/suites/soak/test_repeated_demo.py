"""``raftkit demo`` passes every time. It takes no seed: only its timing differs between runs."""

import json
import os
import subprocess
import sys

import pytest
from seeding import seeds


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(8))
def test_the_demo_passes(seed):
    done = subprocess.run(
        [sys.executable, "-m", "raftkit_cli", "demo", "--json"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        env={**os.environ, "PYTHONWARNINGS": "default"},
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    document = json.loads(done.stdout.splitlines()[-1])
    assert document["schema"] == "raftkit.demo/1"
    assert document["ok"] is True
    assert document["data"]["acknowledged"] >= 200
    assert document["data"]["lost"] == 0
