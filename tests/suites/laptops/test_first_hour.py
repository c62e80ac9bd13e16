"""What a developer does first, with real processes and without a shell, so that it runs on every system."""

import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import psutil
import pytest

from raftkit_cli.cluster.layout import ClusterFolder
from raftkit_cli.plugins.scaffold import SCAFFOLD_KINDS
from raftkit_core.testing.ports import free_ports

README = (Path(__file__).parents[3] / "README.md").read_text(encoding="utf-8")

pytestmark = [pytest.mark.laptops, pytest.mark.timeout(600)]


@pytest.fixture
def python(tmp_path):
    def run(*words, path=".", cwd=tmp_path, **variables):
        """Return what Python prints. Not through a pipe, which nodes would keep open under Wine."""
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(path), os.environ.get("PYTHONPATH")]))
        variables["PYTHONUTF8"] = "0"  # the tests need it on Windows, but users do not have it
        variables["INHERITS_FILE_LIMIT"] = ""  # for the imitation of macOS: as from a terminal
        variables["RAFTKIT_CONFIG_DIR"] = str(tmp_path / "config")
        with (tmp_path / "out").open("w") as out, (tmp_path / "errors").open("w") as errors:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": errors}
            status = subprocess.call([sys.executable, *words], cwd=cwd, env=os.environ | variables, **streams)
        printed, logged = ((tmp_path / name).read_text(errors="replace") for name in ("out", "errors"))
        assert status == 0, printed + logged
        return printed

    yield run
    if (folder := ClusterFolder.load(tmp_path / "data")) is not None:
        folder.kill_all()


def test_the_demo(python):
    assert "0 lost" in python("-m", "raftkit_cli", "demo", "--deadline", "180s")


def test_the_session_of_the_readme(python, tmp_path):
    source, session = re.search(r"```python\n(.*?)```.*?```console\n(.*?)```", README, re.DOTALL).groups()
    (tmp_path / "counter.py").write_text(source)
    steps = re.findall(r"^\$ (?:PYTHONPATH=. )?raftkit (.*)\n([^$]*)", session, re.MULTILINE)
    assert len(steps) == session.count("$ ")
    for line, expected in steps:
        printed = python("-m", "raftkit_cli", *shlex.split(line))
        assert expected in ("", printed)


def test_nodes_are_found_in_another_time_zone_and_language(python, tmp_path):
    local = "-m", "raftkit_cli", "local"
    python(*local, "up", "--dir=data", "--nodes=1", f"--base-port={free_ports(1)[0]}", TZ="EAST-9")
    node = psutil.Process(ClusterFolder.load(tmp_path / "data").cluster.nodes[0].pid)
    python(*local, "down", "--dir=data", TZ="WEST+8", LC_ALL="de_DE.UTF-8")
    assert not node.is_running() or node.status() == psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("kind", SCAFFOLD_KINDS)
def test_a_new_plugin_passes_its_tests(kind, python, tmp_path):
    python("-m", "raftkit_cli", "plugins", "new", kind, "mine")
    package = tmp_path / "raftkit-mine"
    project = tomllib.loads((package / "pyproject.toml").read_text())["project"]
    installed = package / "src/raftkit_mine-1.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text(f"Name: {project['name']}\nVersion: 1\n")
    (installed / "entry_points.txt").write_text(f"[raftkit]\nmine = {project['entry-points']['raftkit']['mine']}\n")
    words = "-m", "pytest", "-q", "--tb=short", f"--basetemp={tmp_path / 'tmp'}"
    assert int(re.search(r"(\d+) passed", python(*words, path=package / "src", cwd=package))[1]) > 20


NODE = """
import os, signal, sys, threading, time
from raftkit_core import Node, open_raft
from raftkit_http import SyncClient

url = "http://127.0.0.1:" + sys.argv[1]
node = open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)})
"""


@pytest.mark.needs("fork")
def test_a_forked_worker_uses_a_client_after_its_parent(python):
    program = """
with node, SyncClient(url) as client:
    client.kv_put("parent", b"")
    if os.fork() == 0:
        client.kv_put("child", b"was here")
        os._exit(0)
    os.wait()
    print(client.kv_get("child").value.decode())
"""
    assert python("-c", NODE + program, str(free_ports(1)[0])) == "was here\n"


def test_ctrl_c_ends_a_blocking_call(python):
    program = """
def press():
    signal.raise_signal(signal.SIGINT) if sys.platform == "win32" else os.kill(os.getpid(), signal.SIGINT)

with node, SyncClient(url) as client:
    client.kv_put("key", b"")
    threading.Timer(1, press).start()
    try:
        next(iter(client.watch("quiet/")))
    except KeyboardInterrupt:
        print("interrupted")
"""
    assert python("-c", NODE + program, str(free_ports(1)[0])) == "interrupted\n"


@pytest.mark.needs("clock_gettime")
def test_the_clock_counts_the_time_asleep(python):
    program = """
import sys, time
counts_sleep = time.CLOCK_MONOTONIC if sys.platform == "darwin" else time.CLOCK_BOOTTIME
time.clock_gettime = lambda clock: 3600 * (clock == counts_sleep)
from raftkit_core.clock import SystemClock
print(SystemClock().monotonic())
"""
    assert python("-c", program) == "3600\n"
