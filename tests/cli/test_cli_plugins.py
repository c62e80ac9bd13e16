"""``raftkit plugins show, trace, check`` and the traces of other subcommands."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from counting import Add

from raftkit_core import hookimpl

CARELESS = """
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage

DISKS = {}

class Careless(MemoryLogStorage):
    def __init__(self, context):
        super().__init__(DISKS.setdefault(context.data_dir, MemoryDisk()))

    def _check_batch(self, batch):
        pass
"""


class _Broken:
    """A plugin that requires a newer plugin API than this raftkit provides."""

    raftkit_api = 99

    @hookimpl
    def raftkit_register_storage(self, registry: Any) -> None:
        raise AssertionError("must not be called")


def test_show_tells_everything_about_one_plugin(raftkit: Any) -> None:
    data = raftkit.json("plugins", "show", "raftkit-sqlite")["data"]
    assert (data["name"], data["api"], data["state"]) == ("sqlite", 1, "active")
    assert "sqlite" in data["provides"]["storage"]
    assert "raftkit_register_storage" in raftkit("plugins", "show", "sqlite").stdout


def test_show_of_an_unknown_plugin_lists_the_known_ones(raftkit: Any) -> None:
    document = raftkit.json("plugins", "show", "nonsense", code=3)
    assert "core" in document["error"]["message"]


def test_trace_tells_each_import_and_each_hook_call(raftkit: Any) -> None:
    steps = raftkit.json("plugins", "trace")["data"]["steps"]
    assert any(step["step"] == "import raftkit_core.plugins.builtin" for step in steps)
    registered = [step["result"] for step in steps if step["step"] == "raftkit_register_storage"]
    assert any("storage:memory" in result for result in registered)


def test_the_environment_traces_any_subcommand_on_standard_error(raftkit: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKIT_TRACE_PLUGINS", "1")
    result = raftkit("status", "--json")
    assert "raftkit_register_clients -> clients:fake" in result.stderr
    assert "raftkit_register_clients" not in result.stdout


@pytest.mark.slow
@pytest.mark.thorough
def test_check_of_a_correct_adapter_prints_a_one_line_verdict(raftkit: Any) -> None:
    result = raftkit("plugins", "check", "sqlite:n1.db", "-k", "test_l5")
    assert result.exit_code == 0
    assert "raftkit-conformance 1: storage sqlite:n1.db: " in result.stdout
    assert "failed" not in result.stdout


@pytest.mark.slow
@pytest.mark.thorough
def test_check_of_a_wrong_adapter_exits_5_and_quotes_the_clause(
    raftkit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "modules"
    folder.mkdir()
    (folder / "careless_storage.py").write_text(CARELESS)
    monkeypatch.syspath_prepend(str(folder))
    words = ("plugins", "check", "import:careless_storage:Careless", "-k", "test_l4")
    result = raftkit(*words)
    assert result.exit_code == 5
    assert "L4: ``entries[0].index`` is the last index plus one" in result.stderr
    document = raftkit.json(*words, code=5)
    failed = [case for case in document["data"]["checks"][0]["cases"] if case["outcome"] == "failed"]
    assert {case["clause"] for case in failed} == {"L4"}


@pytest.mark.slow
def test_check_lists_skipped_cases_and_simulates_power_losses_on_request(
    raftkit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A storage that never syncs passes every case that only kills the process."""
    example = (Path(__file__).parents[2] / "docs/examples/onefile_storage.py").read_text()
    maker = "def make(context): return OneFileStorage(context.data_dir / 'n1.log')"
    hasty = "def write_durably(path, content): path.write_bytes(content)"
    (tmp_path / "hasty_storage.py").write_text(f"{example}\n{hasty}\n{maker}")
    monkeypatch.syspath_prepend(str(tmp_path))
    words = ("plugins", "check", "import:hasty_storage:make", "-k", "test_l2_entries_survive_a_power_loss")
    result = raftkit(*words)
    assert result.exit_code == 0
    assert "0 passed, 1 not shown" in result.stdout
    assert "not shown: what a power loss or a faulty disk does (L2)\n      python_files = True" in result.stdout
    assert "--python-files" in result.stdout
    failure = raftkit(*words, "--python-files").stderr
    assert "L2: Returning means durable" in failure
    assert "the identity is lost" in failure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "case"),
    [
        ("sqlite-kv", "test_m4_a_restored_machine_goes_on"),  # this case needs two state machines with separate data
        ("https", "test_t1_hello_says_who_is_there"),  # two nodes, each with a certificate
    ],
)
@pytest.mark.thorough(unless="sqlite-kv-test_m4_a_restored_machine_goes_on")
def test_check_gives_every_adapter_its_own_location(raftkit: Any, target: str, case: str) -> None:
    assert [check["summary"] for check in raftkit.json("plugins", "check", target, "-k", case)["data"]["checks"]] == [
        "1 passed"
    ]


@pytest.mark.slow
@pytest.mark.thorough
def test_a_killed_process_writes_to_the_location_that_the_case_reads(raftkit: Any) -> None:
    (check,) = raftkit.json("plugins", "check", "sqlite:{case}.db", "-k", "survives_kill_9")["data"]["checks"]
    assert check["summary"] == "1 passed"


@pytest.mark.slow
@pytest.mark.parametrize("target", ["redis", "sqlite:n1.db?no_such_option=1", "sqlite-kv:a.db?no_such_option=1"])
def test_check_stops_at_once_if_the_adapter_cannot_be_made(raftkit: Any, target: str) -> None:
    result = raftkit("plugins", "check", target)
    assert result.exit_code == 9
    assert "test_" not in result.stderr


@pytest.mark.slow
def test_check_takes_sample_commands_for_a_machine_that_it_does_not_know(raftkit, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "support"))
    samples = tmp_path / "commands.jsonl"
    words = ("plugins", "check", "import:counting:Counter", "-k", "test_m4_a_restored")
    assert raftkit.json(*words)["data"]["checks"][0]["summary"] == "0 passed, 1 not shown"
    samples.write_text(msgspec.json.encode(Add(2)).decode())
    assert raftkit.json(*words, "--commands", str(samples))["data"]["checks"][0]["summary"] == "1 passed"
    samples.write_text('"nonsense"')
    assert "sample 1 is not a command" in raftkit.json(*words, "--commands", str(samples), code=2)["error"]["message"]


def test_check_fails_if_no_case_matches(raftkit: Any) -> None:
    error = raftkit.json("plugins", "check", "sqlite", "-k", "nonsense", code=2)["error"]
    assert error["message"] == "no case has 'nonsense' in its name"


@pytest.mark.slow
@pytest.mark.thorough
def test_check_never_writes_to_a_location_that_may_hold_data(raftkit: Any, tmp_path: Path) -> None:
    document = raftkit.json("plugins", "check", f"sqlite://{tmp_path}/n1.db", code=9)
    assert "{case}" in document["error"]["hint"]
    assert not (tmp_path / "n1.db").exists()
    raftkit.json("plugins", "check", f"sqlite-kv://{tmp_path}/n1.db", code=9)
    raftkit.json("plugins", "check", f"sqlite://{tmp_path}/{{case}}.db", "-k", "test_l3_truncating")
    assert len(list(tmp_path.glob("raftkit-check-*.db"))) > 3


@pytest.mark.slow
def test_check_detects_the_adapter_kind_of_an_import_url(
    raftkit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tally.py").write_text(
        "from raftkit_core import Replicated, command\n"
        "class Tally(Replicated):\n"
        "    total: int\n"
        "    @command\n"
        "    def add(self, count: int) -> None: self.total += count\n"
        "class Nothing: pass\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    data = raftkit.json("plugins", "check", "import:tally:Tally", "-k", "test_m4_a_restored")["data"]
    assert [check["what"] for check in data["checks"]] == ["state_machine import:tally:Tally"]
    refused = raftkit("plugins", "check", "import:tally:Nothing")
    assert "which is not a RaftStateMachine" in refused.stderr


def test_check_of_an_unknown_target_gives_a_hint(raftkit: Any) -> None:
    document = raftkit.json("plugins", "check", "nonsense:", code=3)
    assert "pip install --no-deps -e ." in document["error"]["hint"]


def test_a_plugin_for_a_newer_api_is_reported_as_broken_and_blocks_nothing(raftkit: Any) -> None:
    from raftkit_core.errors import BrokenPlugin
    from raftkit_core.plugins import load_plugins

    with pytest.raises(BrokenPlugin, match="written for plugin API 99, this raftkit-core offers 1"):
        load_plugins([_Broken()])


def state_of(raftkit: Any, name: str, *words: str) -> str:
    listed = raftkit.json("plugins", "list", *words)["data"]["plugins"]
    return str(next(plugin["state"] for plugin in listed if plugin["name"] == name))


@pytest.mark.slow
@pytest.mark.parametrize("table", ['disable = ["sqlite"]', 'allow = ["http"]'])
def test_a_configuration_chooses_plugins_for_every_subcommand(raftkit: Any, table: str) -> None:
    text = f"[plugins]\n{table}\n"
    Path("chosen.toml").write_text(text)
    assert state_of(raftkit, "sqlite") != "disabled"
    assert state_of(raftkit, "sqlite", "-c", "chosen.toml") == "disabled"
    Path("raftkit.toml").write_text(text)
    assert state_of(raftkit, "sqlite") == "disabled"
    assert "sqlite" not in {step["plugin"] for step in raftkit.json("plugins", "trace")["data"]["steps"]}


def test_the_environment_disables_plugins_too(raftkit: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKIT_DISABLE_PLUGINS", "sqlite")
    assert state_of(raftkit, "sqlite") == "disabled"


def test_checking_a_plugin_that_needs_a_server_asks_for_a_url(raftkit: Any) -> None:
    pytest.importorskip("raftkit_redis")
    hint = raftkit.json("plugins", "check", "redis", code=9)["error"]["hint"]
    assert hint.startswith("give a URL with {case} in it: raftkit plugins check URL; write redis://HOST")
