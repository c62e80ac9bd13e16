"""Rules that hold for every command. The tests walk the tree of commands, so a new one is covered at once."""

import gzip
import os
import signal
import subprocess
import sys
from pathlib import Path

import click
import pytest

from raftkit_cli.invocation import spooling
from raftkit_cli.invocation.options import Subcommand
from raftkit_cli.invocation.owners import keep_owner
from raftkit_cli.invocation.paths import BackupPath
from raftkit_cli.main import cli

SERVICE = 54321
as_root = pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="needs root")


def commands(group=cli, words=()):
    context = click.Context(group)
    for name in type(cli).lazy if group is cli else group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, (*words, name))
        else:
            yield " ".join((*words, name)), command


def parameters_of_type(kind):
    return [(name, each) for name, command in commands() for each in command.params if isinstance(each.type, kind)]


def test_every_command_has_the_class_that_applies_the_rules():
    assert [name for name, command in commands() if not isinstance(command, Subcommand)] == []


def test_every_path_is_refused_if_it_is_empty(raftkit):
    found = parameters_of_type(click.Path)
    assert len(found) > 40
    for _, parameter in found:
        with pytest.raises(click.BadParameter, match="the path is empty"):
            parameter.type.convert("", parameter, None)
    for words in ("recover", "n1="), ("node", "run", "--id", "n1", "--data-dir", ""):
        assert "the path is empty" in raftkit(*words).stderr
    assert os.listdir() == []


@pytest.fixture
def backups(raftkit, keeper, tmp_path, monkeypatch):
    """Returns the folder of temporary copies."""
    keeper.make("n1", snapshot=Path("state"))
    raftkit.json("storage", "backup", "store", "--id", "n1")
    (spool := tmp_path / "spool").mkdir()
    monkeypatch.setenv("TMPDIR", str(spool))
    return spool


TESTED_ELSEWHERE = {"cluster restore"}  # it needs a cluster: test_cli_cluster_restore.py
READERS = {
    "snapshot inspect": ("state", ""),
    "snapshot restore": ("state", "--id n2 --data-dir OUT --yes"),
    "snapshot rewind": ("store", "OUT --until 99"),
    "storage restore": ("store", "--id n1 --data-dir OUT --yes"),
}


@pytest.mark.slow
@pytest.mark.thorough
def test_every_reader_of_backups_takes_standard_input_and_gzip(raftkit, backups):
    with_from = {name for name, parameter in parameters_of_type(click.Path) if "--from" in parameter.opts}
    assert {name for name, _ in parameters_of_type(BackupPath)} == set(READERS) | with_from | TESTED_ELSEWHERE
    last = raftkit.json("snapshot", "inspect", "state")["data"]["snapshot"]["last"]["index"]
    for name, (file, rest) in READERS.items():
        plain = Path(file).read_bytes()
        Path("packed").write_bytes(packed := gzip.compress(plain))
        for number, (given, stdin) in enumerate([("packed", None), ("-", plain), ("-", packed)]):
            words = rest.replace("OUT", f"{name.replace(' ', '-')}{number}").replace("99", str(last))
            raftkit.json(*name.split(), *f"{given} {words}".split(), stdin=stdin, endpoint=None)
    assert os.listdir(backups) == []


@pytest.mark.slow
def test_a_backup_that_is_cut_off_or_finds_no_room_leaves_nothing(raftkit, backups, monkeypatch):
    words = "snapshot", "restore", "-", "--id", "n2", "--yes"
    packed = gzip.compress(Path("state").read_bytes())
    assert "standard input is cut off" in raftkit(*words, stdin=packed[:-9]).stderr

    assert "standard input is empty" in raftkit(*words, stdin=b"").stderr

    def fill(source, file):
        file.write(source.read(9))
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(spooling.shutil, "copyfileobj", fill)
    assert "set TMPDIR" in raftkit(*words, stdin=packed).stderr
    assert os.listdir(backups) == []
    assert os.listdir("raftkit-data") == ["n1"]


def files_of_root(folder):
    return sorted(path.name for path in Path(folder).rglob("*") if path.lstat().st_uid == 0)


@as_root
@pytest.mark.slow
@pytest.mark.thorough
def test_what_root_writes_belongs_to_the_owner_of_the_folder(raftkit, backups):
    Path("home").mkdir()
    Path("home/raftkit.toml").write_text('[node]\nid = "n1"\ndata_dir = "data"\n[storage]\nurl = "sqlite:raft.db"\n')
    subprocess.run(["chown", "-R", str(SERVICE), "home"], check=True)
    for line in (
        "snapshot restore state --yes",
        "storage info",
        "storage verify",
        "storage backup home/copy",
        "recover home/raftkit.toml --yes",
        "storage erase --yes",
        "storage restore store --data-dir home/other --yes",
        "token new ops --role admin --tokens home/tokens",
        "token new app --role write --tokens home/tokens",
        "token revoke app --tokens home/tokens",
        "certs dev n1 --out home",
    ):
        raftkit.json(*line.split(), "-c", "home/raftkit.toml", endpoint=None)
        assert files_of_root("home") == [], line
    assert Path("ops.token").stat().st_uid == 0


@as_root
def test_no_owner_changes_through_a_link_or_for_a_file_that_was_not_written():
    for name in "home", "outside":
        Path(name).mkdir()
        Path(name, "old").touch()
    os.chown("home", SERVICE, SERVICE)
    os.symlink("home", "configured")
    with click.Context(cli):
        keep_owner("configured", 4)
        os.unlink("configured")
        os.symlink("outside", "configured")
        os.symlink("../outside", "home/folder")
        os.symlink("../outside/new", "home/file")
        os.link("outside/old", "home/hard")
        Path("outside/new").touch()
        Path("home/new").touch()
    assert files_of_root("outside") == ["new", "old"]
    assert Path("outside").stat().st_uid == 0
    assert files_of_root("home") == ["file", "folder", "hard", "old"]


@pytest.mark.parametrize(("variable", "value"), [("RAFTKIT_CONTEXT", "prod"), ("RAFTKIT_ENDPOINTS", "fake://n1")])
@pytest.mark.slow
def test_a_flag_beats_a_variable_before_and_after_the_command(raftkit, cluster, monkeypatch, variable, value):
    raftkit.json("context", "set", "prod")
    raftkit.json("context", "set", "staging", endpoint="fake://n2")
    Path("n2.toml").write_text('[node]\nid = "n2"\n[network]\nurl = "fake://n2"\n')
    assert raftkit("context", "use", "staging", endpoint=None).stderr == ""
    monkeypatch.setenv(variable, value)
    assert f"{variable} overrides" in raftkit("context", "use", "staging", endpoint=None).stderr
    for flag in "-e fake://n2", "--context staging", "-c n2.toml":
        for line in f"{flag} kv list", f"kv list {flag}":
            raftkit.json(*line.split(), endpoint=None)
            assert cluster.endpoints[-1] == ["fake://n2"], line


@pytest.mark.process
@pytest.mark.skipif(sys.platform == "win32", reason="has no SIGHUP")
@pytest.mark.parametrize(("name", "handler"), [("SIGTERM", "SIG_DFL"), ("SIGHUP", "SIG_DFL"), ("SIGHUP", "SIG_IGN")])
def test_a_hangup_ends_a_command_as_sigterm_does_except_under_nohup(backups, name, handler):
    program = (
        "import shutil, signal; from raftkit_cli.main import main; copy = shutil.copyfileobj;"
        f"shutil.copyfileobj = lambda *files: (signal.raise_signal(signal.{name}), copy(*files));"
        f"signal.signal(signal.SIGHUP, signal.{handler}); main()"
    )
    words = [sys.executable, "-c", program, "snapshot", "inspect", "/dev/stdin"]
    done = subprocess.run(words, input=Path("state").read_bytes(), capture_output=True, timeout=60, check=False)
    assert done.returncode == (0 if handler == "SIG_IGN" else 128 + signal.SIGTERM), done.stderr
    assert os.listdir(backups) == []
