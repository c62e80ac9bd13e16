"""``raftkit snapshot save``: a backup is current or fails, and a folder keeps the newest ones."""

import errno
import os
from pathlib import Path

import pytest

from raftkit_cli.remote import backups


@pytest.fixture
def served(raftkit, keeper):
    keeper.make("n1", snapshot=Path("state.snapshot"))
    raftkit.cluster.serve_snapshot(Path("state.snapshot"))
    Path("backups").mkdir()
    return raftkit.cluster


def names():
    return sorted(path.name for path in Path("backups").iterdir())


def test_a_backup_is_not_taken_from_a_partitioned_node(raftkit, served):
    assert raftkit.json("snapshot", "save", "a")["data"]["node"] == "n1"
    served.cut_off.add("n1")
    assert raftkit.json("snapshot", "save", "b")["data"]["node"] == "n2"


@pytest.mark.parametrize("fault", ["no leader", "a leader without quorum", "a named node that lags"])
def test_nothing_is_saved_that_may_lack_writes_unless_stale_is_given(raftkit, served, fault, monkeypatch):
    monkeypatch.setattr(backups, "CATCH_UP_SECONDS", 0.1)
    words = ["--timeout", "300ms", "snapshot", "save", "backups"]
    if fault == "no leader":
        served.leader = None
    elif fault == "a leader without quorum":
        served.quorum_ack_ms = 900
    else:
        words += ["--node", "n3"]
    error = raftkit.json(*words, code=4)["error"]
    assert "--stale" in error["hint"]
    assert names() == []
    assert raftkit.json(*words, "--stale")["data"]["stale"] is True
    assert len(names()) == 1


def test_a_folder_keeps_the_newest_backups_of_this_cluster_and_all_other_files(raftkit, served):
    others = [f"raftkit-{'0' * 32}-20200101T000000Z-abcdef.snapshot", "notes.txt"]
    future = f"raftkit-{served.cluster_id}-20990101T000000Z-abcdef.snapshot"
    for name in [*others, future]:
        Path("backups", name).touch()
    saved = [Path(raftkit.json("snapshot", "save", "backups", "--keep", "2")["data"]["file"]).name for _ in range(3)]
    assert names() == sorted([*others, *saved[1:]])


def test_a_full_backup_disk_leaves_the_old_files_and_the_time_of_the_last_success(raftkit, served, monkeypatch):
    def full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    words = ["snapshot", "save", "backups", "--keep", "1", "--metrics-file", "backup.prom"]
    raftkit.json(*words)
    before = names(), Path("backup.prom").read_text()
    monkeypatch.setattr(os, "fsync", full)
    assert "space" in raftkit.json(*words, code=10)["error"]["message"]
    assert (names(), Path("backup.prom").read_text()) == before


def test_a_failed_backup_deletes_nothing_and_records_no_success(raftkit, served):
    words = ["snapshot", "save", "backups", "--keep", "1", "--metrics-file", "backup.prom"]
    raftkit.json(*words)
    before, recorded = names(), Path("backup.prom")
    assert 'raftkit_backup_last_success_timestamp_seconds{cluster="demo"} ' in recorded.read_text()
    recorded.unlink()
    served.snapshot_bytes = served.snapshot_bytes[:-3]
    raftkit.json(*words, code=10)
    assert names() == before
    assert not recorded.exists()


def test_an_older_snapshot_than_the_one_that_was_asked_for_is_not_saved(raftkit, served):
    served.index += 5
    assert raftkit.json("snapshot", "save", "backups", code=5)["error"]["code"] == "CHECK_FAILED"
    assert names() == []


def test_a_stale_backup_never_displaces_a_complete_one(raftkit, served):
    raftkit.json("snapshot", "save", "backups")
    raftkit.json("snapshot", "save", "backups", "--stale")
    assert raftkit.json("snapshot", "save", "backups", "--keep", "2")["data"]["deleted"] == []
    assert [name.endswith("-stale.snapshot") for name in names()].count(True) == 1


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("typo --keep 2", "needs a folder"),
        ("typo/", "no folder typo/"),
        ("-", "standard output"),
        ("backups --stale --keep 1", "cannot be combined"),
        ("backups --metrics-file state.snapshot", "must end in .prom"),
        ("backups --metrics-file typo/backup.prom", "folder must exist"),
    ],
)
def test_a_mistake_is_refused_before_anything_is_written(raftkit, served, words, message):
    before = sorted(Path().rglob("*"))
    assert message in raftkit.json("snapshot", "save", *words.split(), code=2)["error"]["message"]
    assert sorted(Path().rglob("*")) == before


def test_the_start_command_after_a_restore_has_the_options_that_override_the_file(raftkit, served):
    Path("node.toml").write_text('[node]\nid = "n7"\n')
    done = raftkit("snapshot", "restore", "state.snapshot", "-c", "node.toml", "--state-machine", "sqlite-kv", "--yes")
    assert "raftkit node run -c node.toml --state-machine sqlite-kv\n" in done.stderr
