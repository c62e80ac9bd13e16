"""The commands of README.md and docs/install.md work as written, and install our files even if the index offers a
higher version."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from importlib.metadata import version
from pathlib import Path

import clean_commands
import pytest
from old_version import PACKAGES, ROOT

from raftkit_core.testing.ports import free_ports

README = (ROOT / "README.md").read_text()
CONSOLE = re.compile(r"^```console\n(.*?)^```", re.DOTALL | re.MULTILINE)
FOLDERS, TWO_PACKAGES, WHEELS, PIP_FROM_GIT, UV_FROM_GIT = CONSOLE.findall((ROOT / "docs/install.md").read_text())
MAKE_ENVIRONMENT = FOLDERS.splitlines(keepends=True)[0]
STEP_S = 500
ONE_NODE = """
from raftkit_core import Node, open_raft

url = "http://127.0.0.1:{port}"
members = dict(n1=Node(url))
with open_raft("n1", network=url, state_machine=Counter, data_dir="data", initial_cluster=members) as raft:
    print("value", Counter(raft).add(2).result())
"""
"""Runs the README's class."""

pytestmark = [pytest.mark.installs, pytest.mark.timeout(900)]


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """The packages as a tarball has them, without git."""
    folder = tmp_path / "source"
    for name in PACKAGES:
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "Makefile", ".gitignore"):
        shutil.copy(ROOT / name, folder)
    return folder


def strangers_wheels(folder: Path) -> str:
    """Empty packages with our names and a higher version, which all our requirements accept."""
    folder.mkdir()
    higher = version("raftkit-core").rpartition(".")[0] + ".999"
    for name in PACKAGES:
        stem = f"{name.replace('-', '_')}-{higher}"
        with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {higher}\n")
            wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{stem}.dist-info/RECORD", "")
    return str(folder)


def type_in(folder: Path, block: str, **variables: str) -> str:
    """Run a console block with the Python from which this environment was made, and ``~`` beside the folder."""
    typed = re.sub(r"^\$ ", "", block, flags=re.MULTILINE).replace("~/", f"{folder.parent}/")
    path = f"{sys.base_prefix}/bin{os.pathsep}{os.environ['PATH']}"
    config = str(folder.parent / "config")
    return clean_commands.run(
        "bash", "-ec", typed, cwd=folder, seconds=STEP_S, PATH=path, RAFTKIT_CONFIG_DIR=config, **variables
    )


def test_the_first_commands_run_the_demo(source: Path) -> None:
    demo = CONSOLE.findall(README)[0].partition("#")[0]
    assert type_in(source, f"{demo} ARGS='--deadline 180s'").startswith("PASS")
    assert "raftkit-http" in type_in(source, ". .venv/bin/activate; raftkit plugins list")


def test_two_packages_are_enough_for_the_first_example(source: Path) -> None:
    example = README.partition("```python\n")[2].partition("```")[0]
    (source / "counter.py").write_text(example + ONE_NODE.format(port=free_ports(1)[0]))
    assert "\nvalue 2" in type_in(source, f"{MAKE_ENVIRONMENT}{TWO_PACKAGES}python counter.py")


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(FOLDERS, id="folders"),
        pytest.param(MAKE_ENVIRONMENT + WHEELS, id="wheels"),
        pytest.param(MAKE_ENVIRONMENT + PIP_FROM_GIT, id="pip from git"),
        pytest.param(UV_FROM_GIT, id="uv from git"),
    ],
)
def test_the_demo_runs_after_installation_with_the_source_deleted(block: str, source: Path, tmp_path: Path) -> None:
    if "$URL" in block:  # a repository of its own, because this checkout may be shallow
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"]):
            subprocess.run([*git, *words], cwd=source, check=True, timeout=STEP_S)
    programs, strangers = tmp_path / "venvs/raftkit/bin", strangers_wheels(tmp_path / "strangers")
    tools = {"UV_TOOL_DIR": str(tmp_path / "tools"), "UV_TOOL_BIN_DIR": str(programs)}
    type_in(source, block, URL=source.as_uri(), PIP_FIND_LINKS=strangers, UV_FIND_LINKS=strangers, **tools)

    shutil.rmtree(source)
    source.mkdir()
    plugins = type_in(source, f"{programs}/raftkit plugins list")
    for name in ("raftkit-sqlite", "raftkit-redis", "raftkit-http"):
        assert name in plugins
    type_in(source, f"{programs}/raftkit certs dev n1")  # this command needs the optional dependency cryptography
    assert "PASS" in type_in(source, f"{programs}/raftkit demo --deadline 180s")
