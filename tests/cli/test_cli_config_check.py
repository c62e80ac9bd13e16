"""``raftkit config check`` shows the effective settings without starting a node."""

from pathlib import Path
from typing import Any

import pytest

NODE = """
[node]
id = "n1"
[storage]
url = "redis://me:c4nary@127.0.0.1:1/0?prefix=n1"
[network]
url = "http://127.0.0.1:26201"
[raft]
heartbeat_interval_ms = "50ms"
"""


@pytest.fixture
def file() -> Path:
    path = Path("some.toml")
    path.write_text(NODE)
    return path


def test_every_setting_is_shown_with_its_source(raftkit: Any, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKIT_DISABLE_PLUGINS", "nobody")
    data = raftkit.json("config", "check", "some.toml")["data"]
    assert (data["valid"], data["warnings"]) == (True, [])
    found = {(setting["key"], setting["source"]): setting["value"] for setting in data["settings"]}
    assert found["raft.heartbeat_interval_ms", "file"] == 50
    assert found["raft.snapshot_policy", "default"] == "bytes:64MiB"
    assert found["security.insecure", "default"] is False
    assert found["plugins.disable", "RAFTKIT_DISABLE_PLUGINS"] == ["nobody"]
    shown = raftkit("config", "check", "some.toml")
    assert "c4nary" not in shown.stdout + str(data)
    assert ["raft.heartbeat_interval_ms", "file", "50ms"] in [line.split() for line in shown.stdout.split("\n")]
    assert [path.name for path in Path().iterdir()] == ["some.toml"]


@pytest.mark.parametrize(
    ("more", "told"),
    [
        ("leader_lease_ms = 1", "leader_lease_ms"),
        ("[security]\ntokens = 'absent'", "the tokens file absent cannot be read"),
        ("[state_machine]\nname = 'nosuch'", "nosuch"),
        ("[bootstrap]\ninitial_cluster = { n1 = 'https://127.0.0.1:26201' }", "is not http://"),
        ("[bootstrap]\ninitial_cluster = { n2 = 'http://127.0.0.1:26201' }", "does not list this node"),
    ],
)
def test_a_file_that_no_node_can_start_with_is_exit_9(raftkit: Any, file: Path, more: str, told: str) -> None:
    file.write_text(NODE + more)
    assert told in raftkit.json("config", "check", "some.toml", code=9)["error"]["message"]


def test_a_file_with_warnings_is_valid_and_they_are_shown(raftkit: Any, file: Path) -> None:
    more = "[bootstrap]\ninitial_cluster = { n1 = 'http://127.0.0.1:26202' }\n[client]\nca = 'absent.pem'"
    file.write_text(NODE + more)
    listed, ca = raftkit.json("config", "check", "some.toml")["data"]["warnings"]
    assert "names http://127.0.0.1:26202 for this node" in listed
    assert "no file absent.pem" in ca


def test_a_client_only_file_is_valid_and_an_empty_file_is_reported(raftkit: Any, file: Path) -> None:
    file.write_text("[client]\nendpoints = ['http://127.0.0.1:26201']")
    settings = raftkit.json("config", "check", "some.toml")["data"]["settings"]
    assert {setting["key"] for setting in settings} == {"client.endpoints", "client.token_file", "client.ca"}
    file.write_text("")
    assert "some.toml is empty" in raftkit.json("config", "check", "some.toml", code=9)["error"]["message"]
    assert raftkit.json("config", "check", "some.toml", "--id", "n1")["ok"]


@pytest.mark.parametrize(
    ("setting", "told"),
    [
        ('data_dir = "$HOME/data"', "[node] data_dir: $HOME is taken literally"),
        ('data_dir = "${NODE}"', "[node] data_dir: ${NODE} is taken literally"),
        ('data_dir = "raftkit_$USER"', "[node] data_dir: $USER is taken literally"),
        ('data_dir = "~/data"', None),
        ('data_dir = "share$/a$b"', None),
    ],
)
def test_a_variable_in_a_path_gets_a_warning(raftkit: Any, setting: str, told: str | None) -> None:
    for existing in ("$HOME/data", "${NODE}", "raftkit_$USER"):  # a new one is refused
        Path("$FOLDER", existing).mkdir(parents=True)
    Path("$FOLDER/n1.toml").write_text(NODE.replace('id = "n1"', f'id = "n1"\n{setting}').replace("c4nary", "$ECRET"))
    warnings = raftkit.json("config", "check", "$FOLDER/n1.toml")["data"]["warnings"]
    assert [each.partition(",")[0] for each in warnings] == [told] * bool(told)


def test_a_file_that_is_missing_because_of_a_variable_says_so(raftkit: Any, file: Path) -> None:
    security = '[security]\nca = "$HOME/ca.pem"\ncert = "n1.pem"\nkey = "n1.key"\ninsecure = true\n'
    file.write_text(NODE.replace("http:", "https:") + security)
    assert "$HOME is taken literally" in raftkit.json("config", "check", "some.toml", code=9)["error"]["message"]
