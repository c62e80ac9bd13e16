"""An embedded node and a client work in ordinary host programs, and leave them alone. ``hosts.py`` has the programs.

``NEWEST_PYTHON`` and ``FREE_THREADED_PYTHON`` name two more interpreters, which run some of the hosts.
"""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import clean_commands
import pytest
from once_per_run import once_per_run

from raftkit_core.testing.ports import free_urls

pytestmark = [
    pytest.mark.hosts,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
HOSTS = re.findall(r"^@host\ndef (\w+)", (HERE / "hosts.py").read_text(), re.MULTILINE)
ON_OTHER_PYTHONS = ["eager_tasks", "full_executor", "raising_signal_handlers_with_freeze_gc", "own_collector_settings"]


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """The URLs of two nodes in other processes: one with keys, and one with the class."""
    urls = free_urls(2)
    with ExitStack() as stack:
        for url, machine in zip(urls, ("kv", "import:workload:Shop"), strict=True):
            command = [sys.executable, "-m", "raftkit_cli", "node", "run", "--id", "n1", "--network", url]
            command += ["--initial-cluster", f"n1={url}", "--state-machine", machine]
            command += ["--data-dir", tmp_path_factory.mktemp("node")]
            stack.callback(
                stack.enter_context(subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(HERE)})).kill
            )
        yield urls


def run(python, host, clusters, folder):
    variables = {"PROMETHEUS_MULTIPROC_DIR": str(folder / "metrics")} if host == "prometheus_variables" else {}
    clean_commands.run(python, "-W", "error", HERE / "hosts.py", host, *clusters, cwd=folder, seconds=500, **variables)


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.thorough(only="anyio_cancellation|second_ctrl_c|odd_folder|with_freeze_gc|profilers")
def test_a_host_is_served_and_left_alone(host, clusters, tmp_path):
    pytest.importorskip("freezegun", reason="needs `uv run --group hosts`")
    run(sys.executable, host, clusters, tmp_path)


@pytest.mark.parametrize("host", ON_OTHER_PYTHONS)
@pytest.mark.parametrize("variable", ["NEWEST_PYTHON", "FREE_THREADED_PYTHON"])
@pytest.mark.thorough(unless="NEWEST_PYTHON-eager|FREE_THREADED_PYTHON-own")
def test_a_host_on_another_python_is_served_and_left_alone(variable, host, clusters, tmp_path, tmp_path_factory):
    def install(folder):
        packages = [ROOT / f"raftkit-{name}" for name in ("core", "sqlite", "http")]
        options = {"cwd": ROOT, "seconds": 300}
        clean_commands.run(
            "uv", "venv", "-q", "--no-project", "--python", os.environ[variable], folder / "env", **options
        )
        clean_commands.run(
            "uv", "pip", "install", "-q", "--python", folder / "env", "--group", "hosts", *packages, **options
        )
        return folder / "env/bin/python"

    if variable not in os.environ:
        pytest.skip(f"needs the path of an interpreter in {variable}")
    run(once_per_run(tmp_path_factory, variable.lower(), install), host, clusters, tmp_path)
