"""``raftkit node init``: a folder for each machine, with which a node can start as it is."""

from __future__ import annotations

import configparser
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.node.settings import SHUTDOWN_LIMIT_S
from raftkit_core.admin.tokens import read_tokens
from raftkit_core.config_file import load_node_file


def test_each_machine_gets_a_folder_that_is_valid_without_a_warning(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1", "n2=n2.example:7500", "n3=[2001:db8::3]", "--cluster", "Zürich")
    for node_id in ("n1", "n2", "n3"):
        checked = raftkit.json("config", "check", f"{node_id}/raftkit.toml")["data"]
        assert checked["warnings"] == []
        file = load_node_file(f"{node_id}/raftkit.toml")
        assert (file.node_id, file.cluster) == (node_id, "Zürich")
        assert file.initial_cluster is not None
        assert [node.peer for node in file.initial_cluster.values()] == [
            "https://10.0.0.1:7401",
            "https://n2.example:7500",
            "https://[2001:db8::3]:7401",
        ]
        assert read_tokens(Path(node_id, "tokens")).find(Path("ops.token").read_text().strip()) is not None
        assert not Path(node_id, "ca.key").exists()
        assert Path(node_id, "node.key").stat().st_mode & 0o777 == 0o600


def test_the_unit_waits_for_ready_and_gives_a_node_time_to_close(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1", "--program", "/opt/raftkit/bin/raftkit")
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read("n1/raftkit.service")
    service = unit["Service"]
    assert service["Type"] == "notify"
    assert float(service["TimeoutStopSec"]) > SHUTDOWN_LIMIT_S
    assert service["ExecStart"] == "/opt/raftkit/bin/raftkit node run -c /var/lib/raftkit/raftkit.toml"


def test_nothing_is_overwritten_and_no_second_cluster_begins_beside_the_first(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1", "--cluster", "demo")
    ca, tokens = Path("certs/ca.pem").read_text(), Path("tokens").read_text()
    assert raftkit.json("node", "init", "n1=10.0.0.1", "--join", code=8)["error"]["code"] == "FILE_EXISTS"
    assert "--join" in raftkit.json("node", "init", "n4=10.0.0.4", code=9)["error"]["hint"]
    joined = raftkit("node", "init", "n4=10.0.0.4", "--join")
    assert "raftkit member add n4 https://10.0.0.4:7401 --voter" in joined.stderr
    file = load_node_file("n4/raftkit.toml")
    assert (file.cluster, file.initial_cluster) == ("demo", None)
    assert (Path("n4/ca.pem").read_text(), Path("n4/tokens").read_text()) == (ca, tokens)


@pytest.mark.parametrize("address", ["http://10.0.0.1", "10.0.0.1:port", "10.0.0.1/x", "u@10.0.0.1", "a b"])
def test_an_invalid_address_creates_no_files(raftkit: Any, address: str) -> None:
    assert raftkit.json("node", "init", f"n1={address}", code=9)["error"]["hint"]
    assert not list(Path().iterdir())
