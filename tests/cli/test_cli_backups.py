"""``raftkit snapshot save``: a backup is current or fails, and a folder keeps the newest ones."""

import asyncio
import errno
import gzip
import itertools
import os
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkit_core.admin import backups, snapshot_source
from raftkit_core.errors import Diverged, NetworkError, Unreachable, WaitTimeout
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.soundness import Vitals
from raftkit_core.types.space import Space
from raftkit_core.util import new_files

pytestmark = pytest.mark.slow


@pytest.fixture
def served(raftkit, keeper, monkeypatch):
    monkeypatch.setattr(backups, "COMPARISON_SECONDS", 0)
    monkeypatch.setattr(backups, "CATCH_UP_SECONDS", 0.1)
    for module in (backups, snapshot_source):
        monkeypatch.setattr(module, "SNAPSHOT_POLL_SECONDS", 0.005)
    keeper.make("n1", snapshot=Path("state.snapshot"))
    raftkit.cluster.serve_snapshot(Path("state.snapshot"))
    Path("backups").mkdir()
    return raftkit.cluster


def names():
    return sorted(path.name for path in Path("backups").iterdir())


def report(cluster, nodes, **fields):
    """Make ``nodes`` report ``fields`` in their status."""
    plain = cluster.status
    cluster.status = lambda node: replace(plain(node), **fields) if node in nodes.split() else plain(node)


def alarm(cluster, nodes, *, is_minority):
    report(cluster, "n1 n2 n3", diverged=[Divergence(node, "outcomes", 1, 2, is_minority) for node in nodes.split()])


@pytest.fixture
def client_class(fake_client):
    return type(fake_client)


def save(raftkit, words="", **keywords):
    return raftkit.json("--timeout", "100ms", "snapshot", "save", "backups", *words.split(), **keywords)


@pytest.mark.parametrize("vitals", [Vitals(is_reachable=False), Vitals(is_stalled=True), Vitals(is_behind=True)])
@pytest.mark.thorough(unless="vitals1")
def test_a_sound_node_is_preferred_to_the_one_that_answered(raftkit, served, vitals):
    assert save(raftkit)["data"]["node"] == "n1"
    report(served, "n1", vitals=vitals)
    assert save(raftkit)["data"]["node"] == "n2"
    report(served, "n2 n3", vitals=vitals)
    assert save(raftkit)["data"]["node"] == "n1"  # none is sound, but it has every write


@pytest.mark.parametrize("fields", [{"applied": 0}, {"snapshot": None}])
def test_another_node_is_asked_if_one_that_seems_sound_is_stuck(raftkit, served, fields, monkeypatch):
    monkeypatch.setattr(backups, "NEXT_SOURCE_SECONDS", 0.2)
    report(served, "n1", **fields)
    assert save(raftkit)["data"]["node"] == "n2"


def test_another_node_is_asked_if_a_download_breaks_off(raftkit, served, client_class, monkeypatch):
    async def read_snapshot(self, address):
        yield served.snapshot_bytes[:9]
        yield served.snapshot_bytes[9:20]
        if address == "fake://n1":
            raise NetworkError("it broke off")
        yield served.snapshot_bytes[20:]

    monkeypatch.setattr(client_class, "read_snapshot", read_snapshot)
    done = raftkit("snapshot", "save", "backups")
    assert (done.exit_code, done.stderr) == (0, "Warning: n1 gave no backup: it broke off\n")
    assert [Path("backups", name).read_bytes() for name in names()] == [served.snapshot_bytes]
    piped = raftkit("snapshot", "save", "-")  # a second snapshot must not follow a part of the first
    assert (piped.exit_code, piped.stdout_bytes) == (4, served.snapshot_bytes[:9])


@pytest.mark.parametrize("behind", [["n1"], ["n2"], ["n3", "n2", "n1"]])
def test_a_tunnel_or_a_load_balancer_is_enough(raftkit, served, client_class, monkeypatch, behind):
    turns = itertools.cycle(behind)

    async def status_of(self, address="fake://tunnel", *, digest=False):
        if address != "fake://tunnel":
            raise Unreachable(f"{address}: the name is not known")
        return served.status(next(turns))

    monkeypatch.setattr(client_class, "status", status_of)
    monkeypatch.setattr(client_class, "status_of", status_of)
    assert save(raftkit, endpoint="fake://tunnel")["data"]["node"] in behind
    assert {address for call, address in served.calls if call.endswith("_snapshot")} == {"fake://tunnel"}
    assert raftkit.json("snapshot", "create", endpoint="fake://tunnel")["data"]["node"] in behind


def test_standard_output_gets_the_snapshot_alone_and_no_valid_one_after_a_failure(raftkit, served):
    done = raftkit("snapshot", "save", "-")
    assert (done.exit_code, done.stdout_bytes) == (0, served.snapshot_bytes)
    assert "sha256" in done.stderr
    served.index += 5
    failed = raftkit("--timeout", "100ms", "snapshot", "save", "-")
    assert (failed.exit_code, failed.stdout_bytes) == (5, b"")


def test_a_state_that_a_majority_found_wrong_is_saved_only_for_inspection(raftkit, served):
    alarm(served, "n1", is_minority=True)
    assert save(raftkit)["data"]["node"] == save(raftkit, "--stale")["data"]["node"] == "n2"
    assert save(raftkit, "--node n1", code=5)["error"]["code"] == "DIVERGED"
    assert save(raftkit, "--node n1 --stale")["data"]["file"].endswith("-diverged.snapshot")
    before = names()
    served.down |= {"n2", "n3"}
    save(raftkit, "--keep 1", code=4)
    assert names() == before


def test_a_node_that_withholds_its_wrong_state_is_not_made_to_build_a_snapshot(
    raftkit, served, client_class, monkeypatch
):
    async def read_snapshot(self, address, outvoted=False):
        raise Diverged("it does not answer from that state")
        yield

    async def build_snapshot(self, wait_s):
        pytest.fail("a restart could no longer mend the node")

    monkeypatch.setattr(client_class, "read_snapshot", read_snapshot)
    monkeypatch.setattr(snapshot_source.Source, "build_snapshot", build_snapshot)
    alarm(served, "n1", is_minority=True)
    assert 'on_divergence = "alarm"' in save(raftkit, "--node n1 --stale", code=5)["error"]["hint"]


@pytest.mark.parametrize(("words", "node"), [("", "n1"), ("--node n2", "n2")])
def test_a_state_on_which_no_majority_agrees_is_saved_but_displaces_nothing(raftkit, served, words, node):
    sound = Path(save(raftkit)["data"]["file"])
    alarm(served, "n1 n2 n3", is_minority=False)
    data = save(raftkit, f"--keep 1 --metrics-file backup.prom {words}")["data"]
    assert (data["node"], data["diverged"], data["deleted"]) == (node, True, [])
    assert not Path("backup.prom").exists()
    del served.status
    assert save(raftkit, "--keep 2")["data"]["deleted"] == []
    assert sound.exists()


def test_an_alarm_that_follows_the_download_is_heeded(raftkit, served, client_class, monkeypatch):
    async def read_snapshot(self, address):
        asyncio.get_running_loop().call_later(0.01, lambda: alarm(served, "n1", is_minority=True))
        yield served.snapshot_bytes

    monkeypatch.setattr(backups, "COMPARISON_SECONDS", 0.05)
    monkeypatch.setattr(client_class, "read_snapshot", read_snapshot)
    assert save(raftkit, "--keep 1")["data"]["node"] == "n2"
    assert len(names()) == 1


def test_the_snapshot_of_another_node_is_refused_while_the_states_differ(raftkit, served):
    report(served, "n1", snapshot_id="another")
    save(raftkit, "--node n1")
    alarm(served, "n3", is_minority=True)
    assert save(raftkit, "--node n1", code=5)["error"]["code"] == "CHECK_FAILED"


def test_a_slow_backup_gives_cron_nothing_to_mail(raftkit, served, monkeypatch):
    monkeypatch.setattr("raftkit_cli.node.offline.TELL_EVERY_S", 0)
    done = raftkit("snapshot", "save", "backups", "--keep", "1")
    assert (done.exit_code, done.stderr) == (0, "")


def test_a_damaged_backup_does_not_displace_an_intact_one(raftkit, served):
    intact, damaged = (Path(save(raftkit)["data"]["file"]) for _ in range(2))
    damaged.write_bytes(served.snapshot_bytes[:40] + b"?" + served.snapshot_bytes[41:])
    done = raftkit("snapshot", "save", "backups", "--keep", "2")
    assert damaged.name in done.stderr
    assert len(names()) == 3
    assert save(raftkit, "--keep 2")["data"]["deleted"] == [str(intact), str(damaged)]


def test_keep_removes_what_killed_runs_left_even_if_it_fails_but_spares_a_running_one(raftkit, served):
    killed, running = (f".raftkit-{'0' * 32}-20200101T000000Z-abcdef.snapshot.{pid}.tmp" for pid in (7, 8))
    for name, age in ((killed, 4000), (running, 3000), (".notes.7.tmp", 4000)):
        Path("backups", name).touch()
        os.utime(Path("backups", name), (time.time() - age,) * 2)
    served.leader = None
    save(raftkit, "--keep 1", code=4)
    assert names() == [".notes.7.tmp", running]


@pytest.mark.parametrize("fault", ["no leader", "a leader without quorum", "a named node that lags"])
@pytest.mark.thorough(unless="no leader")
def test_nothing_is_saved_that_may_lack_writes_unless_stale_is_given(raftkit, served, fault):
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
    raftkit.json("--timeout", "100ms", *words, code=10)
    assert names() == before
    assert not recorded.exists()


def test_an_older_snapshot_than_the_one_that_was_asked_for_is_not_saved(raftkit, served):
    served.index += 5
    assert save(raftkit, code=5)["error"]["code"] == "CHECK_FAILED"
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
        ("-", "no room for --json"),
        ("- --keep 2", "needs a folder"),
        ("backups --stale --keep 1", "cannot be combined"),
        ("backups --metrics-file state.snapshot", "must end in .prom"),
        ("backups --metrics-file typo/backup.prom", "folder must exist"),
    ],
)
@pytest.mark.thorough(keep_one_in=2)
def test_a_mistake_is_refused_before_anything_is_written(raftkit, served, words, message):
    before = sorted(Path().rglob("*"))
    assert message in raftkit.json("snapshot", "save", *words.split(), code=2)["error"]["message"]
    assert sorted(Path().rglob("*")) == before


def test_the_start_command_after_a_restore_has_the_options_that_override_the_file(raftkit, served):
    Path("node.toml").write_text('[node]\nid = "n7"\n')
    done = raftkit("snapshot", "restore", "state.snapshot", "-c", "node.toml", "--state-machine", "sqlite-kv", "--yes")
    assert "raftkit node run -c node.toml --state-machine sqlite-kv\n" in done.stderr


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EIO])
def test_a_folder_need_not_support_syncs(raftkit, served, monkeypatch, number):
    def sync_folder(folder):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(new_files, "sync_folder", sync_folder)
    for _ in range(2):
        save(raftkit, "--keep 1", code=0 if number == errno.EINVAL else 10)
    assert len(names()) == (number == errno.EINVAL)


def test_the_space_is_checked_once_before_the_trigger(raftkit, served, client_class, monkeypatch):
    plain, plain_trigger, polls = served.status, client_class.trigger_snapshot, []

    async def trigger(self, address=None):
        await plain_trigger(self, address)
        polls.append(0)

    def status(node):
        if polls:
            polls.append(0)
        space = Space(free_bytes=free_bytes - 20 * len(polls), needed_bytes=110, state_bytes=100)
        return plain(node) if len(polls) > 3 else replace(plain(node), snapshot=None, space=space)

    monkeypatch.setattr(client_class, "trigger_snapshot", trigger)
    served.status, free_bytes = status, 99
    assert (save(raftkit, "--node n1", code=8)["error"]["code"], polls) == ("NO_SPACE", [])
    free_bytes = 110
    save(raftkit, "--node n1 --wait 20s")


def test_a_download_waits_for_a_build_that_another_trigger_has_begun(raftkit, served, client_class, monkeypatch):
    plain, refusals = client_class.read_snapshot, [WaitTimeout("still building", reason="building")] * 2

    def read_snapshot(self, address=None):
        if refusals:
            raise refusals.pop()
        return plain(self, address)

    monkeypatch.setattr(client_class, "read_snapshot", read_snapshot)
    assert (save(raftkit, "--node n1")["data"]["node"], refusals) == ("n1", [])


@pytest.mark.parametrize("source", ["wrong.gz", "-"])
def test_a_wrong_compressed_file_is_refused_at_its_first_bytes(raftkit, source):
    packed = gzip.compress(b"-- a dump of another database\n" * 100_000)[:-9]  # only a whole read finds the cut
    Path("wrong.gz").write_bytes(packed)
    done = raftkit("snapshot", "inspect", source, stdin=packed)
    assert (done.exit_code, "cut off" in done.stderr, "-- a dump" in done.stderr) == (10, False, True), done.stderr
