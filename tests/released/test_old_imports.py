"""Every module of a release can still be imported, with the names that the release offered: those in an ``__all__``,
and those that its pages, templates and adapters import. ``names.txt`` lists them, a module on each line."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

from raftkit_core.util.moved import keep_importable


def test_old_modules_have_their_names():
    missing = []
    for line in Path(__file__).with_name("names.txt").read_text().splitlines():
        module, *names = line.split()
        missing += [f"{module}:{name}" for name in names if not hasattr(importlib.import_module(module), name)]
    assert missing == []


@pytest.mark.slow
def test_an_old_path_can_be_the_first_import_of_a_program():
    program = """
import raftkit_core.lifetime.sync_raft
from raftkit_core.state_machine import kv
from raftkit_core.network.places import PlaceKeeper
from raftkit_http.client import HttpClusterClient
from raftkit_http.server import HttpServer
from raftkit_cli.verbs.kv import kv as subcommand
import raftkit_cli.subcommands.kv, raftkit_core.kv.memory
assert raftkit_core.lifetime.sync_raft.SyncRaft is raftkit_core.SyncRaft
assert kv is raftkit_core.kv.memory and kv.__spec__.name == "raftkit_core.kv.memory"
assert subcommand is raftkit_cli.subcommands.kv.kv
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)


def test_a_patch_of_an_old_name_reaches_the_code_that_runs(tmp_path, monkeypatch):
    (tmp_path / "relocated").mkdir()
    (tmp_path / "relocated/__init__.py").touch()
    (tmp_path / "relocated/new.py").write_text("LIMIT = 1\ndef limit(): return LIMIT\n")
    monkeypatch.syspath_prepend(tmp_path)
    keep_importable(
        {"relocated.old": "relocated.new", "relocated.new:MOST": "relocated.new:LIMIT", "relocated:*": "relocated.new"}
    )
    from relocated import new, old

    for name in ("relocated.old.MOST", "relocated.old.LIMIT", "relocated.LIMIT"):
        with monkeypatch.context() as patch:
            patch.setattr(name, 2)
            assert new.limit() == 2
        assert old.limit() == 1
    with pytest.raises(AttributeError, match="has no attribute 'other'"):
        _ = old.other
