"""``raftkit node run`` has another default for ``freeze_gc`` than an embedded node."""

import pytest

from raftkit_cli.node.settings import NodeSettings
from raftkit_core.errors import ConfigError


@pytest.mark.parametrize(("line", "expected"), [("", True), ("freeze_gc = false", False)])
def test_node_run_freezes_unless_its_file_says_otherwise(raftkit, tmp_path, monkeypatch, line, expected):
    found, read = [], NodeSettings.of

    def read_and_stop(*arguments, **options):
        found.append(read(*arguments, **options).config.freeze_gc)
        raise ConfigError("the test ends here")

    monkeypatch.setattr(NodeSettings, "of", read_and_stop)
    (tmp_path / "n1.toml").write_text(f"[raft]\n{line}\n")
    raftkit("node", "run", "--id", "n1", "--data-dir", "n1", "-c", str(tmp_path / "n1.toml"))
    assert found == [expected]
