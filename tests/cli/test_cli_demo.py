"""The default run's one real cluster: three processes with the command line and HTTP, and a killed leader."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftkit_cli.cluster.layout import ClusterFolder
from raftkit_cli.demo import scenario
from raftkit_cli.invocation.failures import CliError

README = Path(__file__).resolve().parents[2] / "README.md"
SECONDS = re.compile(r"\d+\.\d+ s")


def test_demo_prints_its_steps_and_pass(tmp_path):
    environment = os.environ | {"RAFTKIT_CONFIG_DIR": str(tmp_path), "NO_COLOR": "1", "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "raftkit_cli", "demo", "--deadline", "150s"]
    done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("PASS  200 writes acknowledged, 0 lost")
    (verdict_of_the_readme,) = re.findall(r"^PASS .*\n", README.read_text(), re.MULTILINE)
    assert SECONDS.sub("", done.stdout) == SECONDS.sub("", verdict_of_the_readme)
    for word in ("elected leader", "kill -9", "acknowledged", "restarted", "3 nodes have the same state"):
        assert word in done.stderr
    assert re.search(r"\(hash [0-9a-f]{8}\)$", done.stderr)
    assert [line for line in (done.stderr + done.stdout).splitlines() if len(line) > 80] == []


@pytest.mark.parametrize(("deadline", "step"), [("30s", 20), ("60s", 20), ("150s", 50)])
def test_a_longer_deadline_gives_slow_nodes_more_time_to_start(raftkit, monkeypatch, tmp_path, deadline, step):
    async def give_up(client, folder, nodes, *, wait_s):
        raise CliError("NO_LEADER", f"waited for {wait_s:g} s")

    monkeypatch.setattr(ClusterFolder, "start", lambda *args, **options: None)
    monkeypatch.setattr(scenario, "until_served", give_up)
    failure = raftkit.json("demo", "--deadline", deadline, "--keep", str(tmp_path / "demo"), code=5)["error"]
    assert f"waited for {step} s" in failure["message"]
