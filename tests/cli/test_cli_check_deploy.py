"""``raftkit check deploy`` against a real node and against its backup."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

from raftkit_core import open_raft
from raftkit_core.state_machine.python_version import PYTHON
from raftkit_http import SyncClient

pytestmark = pytest.mark.slow

SOURCE = """
from dataclasses import dataclass
from datetime import date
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

class Everywhere(Running, run_on="all"):
    pass

class Grown(Running):
    notes: list[str]

class Retyped(Running):
    stock: dict[str, str]

class Dated(Running):
    opened: date = date.today()

class Renamed(Running, name="stall/1"):
    pass

FREE_FROM = 50

@dataclass
class Order:
    total: int
    is_free: bool = False

    def __post_init__(self):
        self.is_free = self.total >= FREE_FROM

class Shipping(Running):
    orders: list[Order]

    @command
    def order(self, total: int) -> None:
        self.orders.append(Order(total))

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


@pytest.mark.thorough
def test_each_verdict_has_its_exit_status_and_its_reason(raftkit, serving, kiosk):
    with serving(kiosk.Running) as url, SyncClient([url]) as client:
        kiosk.Running(client).add().result()
        done = raftkit("--timeout", "30s", "check", "deploy", "kiosk:Base", endpoint=url)
        assert raftkit("--timeout", "30s", "snapshot", "save", "saved", endpoint=url).exit_code == 0
    assert done.exit_code == 0, done.stderr
    assert done.stdout.splitlines()[1:] == [
        "Pending timers that this code cannot run: 1 for expire(): this release has no command expire()",
        "Safe for a rolling deploy, and can be rolled back.",
    ]
    grown, retyped = (raftkit("check", "deploy", f"kiosk:{each}", "--from", "saved") for each in ("Grown", "Retyped"))
    assert (grown.exit_code, grown.stdout) == (12, "added   notes: an attribute that begins as empty\n")
    assert (retyped.exit_code, "put back `stock: dict[str, int]`" in retyped.stderr) == (5, True)
    salted = str(raftkit.json("check", "deploy", "kiosk:Salted", "--from", "saved", code=5))
    assert ("'computed': ['salts']" in salted, "hush" in salted) == (True, False)
    assert f"'file': {kiosk.__file__!r}" in salted
    assert "is not a replicated class" in raftkit("check", "deploy", "kiosk:token_hex").stderr


@pytest.mark.parametrize(
    ("name", "python", "status", "text"),
    [
        ("Everywhere", PYTHON, 0, "Safe for a rolling deploy"),
        ("Everywhere", "3.99", 5, f"this check runs on Python {PYTHON}, but n1 runs 3.99"),
        ("Everywhere", "", 0, f"Python on n1 is unknown. A rolling deploy is safe only if it is {PYTHON}"),
        ("Running", "3.99", 0, "it does not matter that this check runs on Python"),
        ("Running", "", 0, "The version of Python on n1 is unknown."),
    ],
)
@pytest.mark.thorough
def test_the_versions_of_python_are_compared(raftkit, serving, kiosk, monkeypatch, name, python, status, text):
    monkeypatch.setattr("raftkit_core.services.status.PYTHON", python)
    with serving(getattr(kiosk, name)) as url:
        done = raftkit("--timeout", "30s", "check", "deploy", f"kiosk:{name}", endpoint=url)
    assert done.exit_code == status
    assert text in " ".join((done.stdout + done.stderr).split())


@pytest.mark.thorough
def test_the_hint_fits_the_state_of_the_cluster(raftkit, serving, kiosk):
    def refusal(name):
        done = raftkit("--timeout", "30s", "check", "deploy", name, endpoint=url)
        assert done.exit_code == 5
        assert f"Comparing {kiosk.__file__} with the group default" in done.stderr
        return done.stderr

    with serving(kiosk.Running) as url, SyncClient([url]) as client:
        kiosk.Running(client).add().result()
        assert "opened would depend on where and when" in refusal("kiosk:Dated")
        assert 'give it name="kiosk/1"' in refusal("kiosk:Renamed")
        same = raftkit("--timeout", "30s", "check", "deploy", "kiosk:Running", endpoint=url)
        assert (same.exit_code, "n1 runs this code already" in same.stderr) == (0, True)
        client.admin.prepare_edit()
        assert "the data fits, so restart all nodes together" in refusal("kiosk:Grown")
    with serving("kv") as url:
        assert "name=" not in refusal("kiosk:Running")


@pytest.mark.parametrize(
    ("name", "source", "status", "hint"),
    [
        ("stall.py:Stall", "", 2, "write app.shop:Shop"),
        ("stall.Stall", "", 2, "write app.shop:Shop"),
        ("stall:Stall", "import os\nos.environ['NO SUCH']", 9, "see line 2 of"),
        ("stall:Stall", "raise SystemExit(0)", 9, "see line 1 of"),
    ],
)
def test_a_failed_import_is_no_verdict(raftkit, tmp_path, monkeypatch, name, source, status, hint):
    (tmp_path / "stall.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    done = raftkit("check", "deploy", name, "--from", "saved")
    assert (done.exit_code, hint in done.stderr) == (status, True)


@pytest.mark.thorough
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


@pytest.mark.parametrize(
    ("file", "place"), [("stand.py", "."), ("wares.py", "."), ("src/stand/__init__.py", "."), ("src/stand.py", "docs")]
)
@pytest.mark.thorough
def test_an_installed_release_is_not_checked_in_place_of_the_project(raftkit, tmp_path, monkeypatch, file, place):
    def check():
        done = raftkit("check", "deploy", "stand:Running", "--from", "saved")
        del sys.modules["stand"], sys.modules["wares"]
        return done

    source = f"import wares{SOURCE}"
    own = Path(file).resolve()
    own.parent.mkdir(parents=True, exist_ok=True)
    for path in (tmp_path / "stand.py", tmp_path / "wares.py", own):
        path.write_text(source)
    Path("pyproject.toml").touch()
    Path(place).mkdir(exist_ok=True)
    monkeypatch.chdir(place)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raftkit_cli.subcommands.check_deploy.BETWEEN_IMPORTS_S", 0)
    monkeypatch.setattr("raftkit_cli.node.class_import.values_in_another_process", lambda *_: {})
    assert f"Comparing {tmp_path / 'stand.py'}" in check().stderr
    own.write_text(source.replace("dict[str, int]", "dict[str, str]"))
    done = check()
    assert (done.exit_code, f"differs from {own}" in done.stderr) == (2, True)


@pytest.mark.thorough
def test_a_stale_field_is_a_warning(raftkit, serving, kiosk):
    with serving(kiosk.Shipping) as url, SyncClient([url]) as client:
        kiosk.Shipping(client).order(70).result()
        kiosk.FREE_FROM = 100
        done = raftkit("--timeout", "30s", "check", "deploy", "kiosk:Shipping", endpoint=url)
    assert done.exit_code == 0
    assert "Warning: this code derives another Order.is_free in orders for 1 stored record," in done.stderr
