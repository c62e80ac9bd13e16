"""``raftkit check deploy`` against a real node and against its backup."""

import sys
from importlib import import_module

import pytest

from raftkit_core import open_raft
from raftkit_http import SyncClient

pytestmark = pytest.mark.slow

SOURCE = """
from secrets import token_hex
from raftkit_core import Replicated, command

print("imported")

class Base(Replicated, name="kiosk/1", run_on="leader"):
    stock: dict[str, int]

    @command
    def add(self) -> int:
        self.stock["bolt"] = self.stock.get("bolt", 0) + 1
        self.after(seconds=1000).expire()
        return self.stock["bolt"]

class Running(Base):
    @command
    def expire(self) -> None: ...

class Grown(Running):
    notes: list[str]

class Retyped(Running):
    stock: dict[str, str]

class Salted(Running):
    salts: list[str] = ["hush" + token_hex()]
"""


@pytest.fixture
def kiosk(tmp_path, monkeypatch):
    (tmp_path / "kiosk.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raftkit_cli.subcommands.check_deploy.BETWEEN_IMPORTS_S", 0)
    yield import_module("kiosk")
    del sys.modules["kiosk"]


def test_each_verdict_has_its_exit_status_and_its_reason(raftkit, serving, kiosk):
    with serving(kiosk.Running) as url, SyncClient([url]) as client:
        kiosk.Running(client).add().result()
        done = raftkit("--timeout", "30s", "check", "deploy", "kiosk:Base", endpoint=url)
        assert raftkit("--timeout", "30s", "snapshot", "save", "saved", endpoint=url).exit_code == 0
    assert done.exit_code == 0, done.stderr
    assert done.stdout.splitlines()[1:] == [
        "Pending timers that this code cannot run: 1 for expire(): this release has no command expire()",
        "It rolls, and can be rolled back.",
    ]
    grown, retyped = (raftkit("check", "deploy", f"kiosk:{each}", "--from", "saved") for each in ("Grown", "Retyped"))
    assert (grown.exit_code, grown.stdout) == (12, "added   notes: an attribute that begins as empty\n")
    assert (retyped.exit_code, "put back `stock: dict[str, int]`" in retyped.stderr) == (5, True)
    salted = str(raftkit.json("check", "deploy", "kiosk:Salted", "--from", "saved", code=5))
    assert ("'computed': ['salts']" in salted, "hush" in salted) == (True, False)
    assert "is no replicated class" in raftkit("check", "deploy", "kiosk:token_hex").stderr


def test_a_backup_is_restored_although_the_import_computes_another_value(raftkit, serving, kiosk):
    with serving(kiosk.Salted) as url, SyncClient([url]) as client:
        kiosk.Salted(client).add().result()
        raftkit("--timeout", "30s", "snapshot", "save", "saved", endpoint=url)
    del sys.modules["kiosk"]
    again = import_module("kiosk").Salted
    options = "--id n1 --data-dir copy --storage segments:log --state-machine import:kiosk:Salted --yes"
    assert raftkit("snapshot", "restore", "saved", *options.split()).exit_code == 0
    with open_raft("n1", data_dir="copy", storage="segments:log", network=url, state_machine=again) as raft:
        assert again(raft).add().result() == 2
        assert raft.read(lambda machine: machine.get_state().salts) == kiosk.Salted.salts.initial
