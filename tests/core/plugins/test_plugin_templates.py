"""The packages that ``raftkit plugins new`` writes are complete, compile, and pass the conformance kit unedited.

``test_plugin_packages`` (marked ``process``) builds, installs and runs them as wheels.
"""

import ast
import importlib
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from click.testing import CliRunner

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.main import cli
from raftkit_cli.plugins.scaffold import SCAFFOLD_KINDS, check_name, render, write_package
from raftkit_core import AutopilotPolicy, Node, __version__, open_raft, testing
from raftkit_core.testing.ports import free_ports
from raftkit_core.testing.run_kit import run_kit, summary


@pytest.mark.parametrize("kind", SCAFFOLD_KINDS)
def test_a_new_plugin_admits_no_earlier_release_than_the_one_that_wrote_it(kind: str) -> None:
    project = tomllib.loads(render(kind, check_name("new"))["pyproject.toml"])["project"]
    required = project["dependencies"] + project["optional-dependencies"]["test"]
    assert {each.partition("~=")[2] for each in required if each.startswith("raftkit")} == {__version__}


@pytest.mark.parametrize("kind", SCAFFOLD_KINDS)
def test_every_file_is_complete_and_compiles(kind: str) -> None:
    rendered = render(kind, check_name("two-words"))
    for path, text in rendered.items():
        assert "$" not in text.replace("$RAFTKIT", ""), path
        assert "$" not in path
        if path.endswith(".py"):
            ast.parse(text, path)
    project = tomllib.loads(rendered["pyproject.toml"])
    assert project["project"]["name"] == "raftkit-two-words"
    assert project["project"]["entry-points"]["raftkit"] == {"two-words": "raftkit_two_words.plugin"}
    assert {"src/raftkit_two_words/py.typed", "README.md", "tests/test_conformance.py"} <= set(rendered)


@pytest.mark.slow
@pytest.mark.parametrize("kind", SCAFFOLD_KINDS)
def test_the_generated_code_passes_ruff(kind: str, tmp_path: Path) -> None:
    write_package(tmp_path / "new", render(kind, check_name("tidy")))
    command = [
        sys.executable,
        "-m",
        "ruff",
        "check",
        "--isolated",
        "--line-length",
        "120",
        "--select",
        "E,F,W,UP,B,ASYNC",
        "--ignore=ASYNC109",  # the interfaces have parameters named timeout
    ]
    checked = subprocess.run(
        [*command, str(tmp_path / "new")], capture_output=True, text=True, timeout=150, check=False
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.parametrize("name", ["", "Upper", "1st", "a--b", "a_b", "-a", "a/b", "../up", "x" * 60, "ünder"])
def test_invalid_plugin_names_are_refused(name: str) -> None:
    with pytest.raises(CliError) as refused:
        check_name(name)
    assert refused.value.hint


@pytest.mark.parametrize("name", ["sqlite", "raftkit-sqlite", "core", "memory", "kv"])
def test_plugin_names_that_raftkit_itself_uses_are_refused(name: str) -> None:
    with pytest.raises(CliError, match="raftkit's own"):
        check_name(name)


def test_an_existing_package_folder_is_not_overwritten(tmp_path: Path) -> None:
    runner = CliRunner()
    words = ["plugins", "new", "storage", "mine", "--dir", str(tmp_path)]
    assert runner.invoke(cli, words).exit_code == 0
    readme = tmp_path / "raftkit-mine" / "README.md"
    readme.write_text("my own words")
    assert runner.invoke(cli, words).exit_code == 9
    assert readme.read_text() == "my own words"


# --- Installed as an editable install would leave them ------------------------------------------------------------


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], str]]:
    """Return a function that writes a package and its metadata onto the import path and returns the module's name."""
    before = set(sys.modules)

    def install(kind: str, name: str) -> str:
        names = check_name(name)
        folder = tmp_path / names.distribution
        write_package(folder, render(kind, names))
        source = folder / "src"
        info = source / f"{names.module}-0.1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {names.distribution}\nVersion: 0.1.0\n")
        (info / "entry_points.txt").write_text(f"[raftkit]\n{name} = {names.module}.plugin\n")
        monkeypatch.syspath_prepend(str(source))
        known = os.environ.get("PYTHONPATH")
        monkeypatch.setenv("PYTHONPATH", str(source) if not known else f"{source}{os.pathsep}{known}")
        return names.module

    yield install
    for name in set(sys.modules) - before:
        if str(tmp_path) in str(getattr(sys.modules[name], "__file__", "")):
            del sys.modules[name]


def _failures(kit: type[Any], **given: Any) -> list[str]:
    # test_mistakes_in_scaffolds runs the slow cases too, with -m process.
    def is_quick(name: str) -> bool:
        is_marked = any(mark.name == "process" for mark in getattr(getattr(kit, name), "pytestmark", []))
        return "kill" in name or not (is_marked or "ten_thousand" in name or "megabytes" in name)

    results = run_kit(type("Check", (kit,), given), only=is_quick)
    assert sum(result.outcome == "passed" for result in results) > 30, summary(results)
    return [f"{result.name}: {result.text}" for result in results if result.outcome == "failed"]


@pytest.mark.slow
@pytest.mark.thorough
def test_the_storage_keeps_the_contract_through_power_losses_and_kills(installed: Callable[[str, str], str]) -> None:
    installed("storage", "demofile")
    assert _failures(testing.LogStorageConformance, url="demofile:n1.log", python_files=True) == []


@pytest.mark.slow
@pytest.mark.thorough
def test_the_network_keeps_the_contract(installed: Callable[[str, str], str]) -> None:
    installed("network", "demotcp")
    assert _failures(testing.NetworkConformance, url="demotcp://127.0.0.1:0") == []


def test_the_network_is_short() -> None:
    sources = [text for path, text in render("network", check_name("wire")).items() if str(path).endswith(".py")]
    assert 0 < sum(len([line for line in text.splitlines() if line.strip()]) for text in sources) <= 120


def test_the_network_refuses_a_public_address_unless_insecure_is_set(installed: Callable[[str, str], str]) -> None:
    from raftkit_core.clock import SystemClock
    from raftkit_core.errors import ConfigError
    from raftkit_core.plugins import load_plugins
    from raftkit_core.types.adapter import AdapterContext

    installed("network", "demotcp")
    plugins, context = load_plugins(), AdapterContext("n1", clock=SystemClock())
    with pytest.raises(ConfigError, match="could act as a peer"):
        plugins.network("demotcp://0.0.0.0:7401", context)
    plugins.network("demotcp://0.0.0.0:7401?insecure=true&advertise=demotcp://n1:7401", context)
    api = plugins.network("demotcp://127.0.0.1:7401?client=http://127.0.0.1:8401", context)
    assert (api.advertised().peer, api.advertised().client) == ("demotcp://127.0.0.1:7401", "http://127.0.0.1:8401")


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_node_joins_over_the_network_and_its_metrics_name_the_version_of_each_plugin(installed, tmp_path):
    """All three scaffolds together, with a client API beside the transport."""
    for kind, name in ("storage", "demofile"), ("network", "demotcp"), ("state-machine", "demobank"):
        installed(kind, name)
    peer, joiner, client = (f"127.0.0.1:{port}" for port in free_ports(3))
    first = Node(f"demotcp://{peer}", f"http://{client}")

    def start(name, network, **more):
        adapters = {"storage": "demofile:log", "network": network, "state_machine": "demobank"}
        return open_raft(name, data_dir=tmp_path / name, **adapters, **more)

    async with start("n1", f"{first.peer}?client={first.client}", initial_cluster={"n1": first}) as n1:
        commands = importlib.import_module("raftkit_demobank")
        await n1.write(commands.Deposit("ann", 7), timeout=60)
        await n1.set_autopilot(AutopilotPolicy(voters=3, admit=("n2",)))
        async with start("n2", f"demotcp://{joiner}", join=[first.peer]) as n2:
            await n2.wait(60).any_leader()
            assert await n2.read(commands.Balance("ann"), timeout=60) == 7
        async with aiohttp.ClientSession() as http, http.get(f"{first.client}/metrics") as response:
            shown = re.findall(r'^raftkit_plugin_info.*name="(.*)",version="(.*)"', await response.text(), re.MULTILINE)
    assert dict(shown) == {"raftkit-core": __version__, "demofile": "0.1.0", "demobank/1": "0.1.0"}


@pytest.mark.slow
@pytest.mark.thorough
def test_check_runs_the_kit_on_everything_a_plugin_provides(installed: Callable[[str, str], str]) -> None:
    installed("storage", "demofile")
    result = CliRunner().invoke(cli, ["plugins", "check", "raftkit-demofile", "-k", "test_l3"])
    assert result.exit_code == 0, result.output
    assert "raftkit-conformance 1: storage demofile:check: " in result.output


@pytest.mark.slow
@pytest.mark.thorough
def test_check_reports_that_it_needs_sample_commands_from_the_author(installed: Callable[[str, str], str]) -> None:
    installed("state-machine", "demobank")
    result = CliRunner().invoke(cli, ["plugins", "check", "demobank", "-k", "test_m1"])
    assert result.exit_code == 0, result.output
    assert "not shown" in result.output


def test_a_broken_third_party_plugin_cannot_stop_a_subcommand(
    installed: Callable[[str, str], str], tmp_path: Path
) -> None:
    module = installed("storage", "demofile")
    (tmp_path / "raftkit-demofile" / "src" / module / "plugin.py").write_text("raise SystemExit('gone')\n")
    listed = CliRunner().invoke(cli, ["plugins", "list"])
    assert listed.exit_code == 0
    assert "demofile is broken" in listed.output
    status = CliRunner().invoke(cli, ["status", "-e", "http://127.0.0.1:1", "--timeout", "1s"])
    assert status.exit_code == 4, status.output  # the command fails only because no node listens there
    check = CliRunner().invoke(cli, ["plugins", "check", "demofile"])
    assert check.exit_code == 9
