"""``raftkit storage``, ``snapshot`` and ``recover`` on the stores of stopped nodes."""

import asyncio
import signal
import sqlite3
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from raftkit_core import Config, SnapshotPolicy, open_raft
from raftkit_core.errors import ConfigError, StorageError
from raftkit_core.types.membership import Node


def sql(node_id: str, statement: str) -> None:
    connection = sqlite3.connect(Path("raftkit-data") / node_id / "raft.db")
    with connection:
        connection.execute(statement)
    connection.close()


def identity(raftkit: Any, *arguments: str) -> dict[str, Any]:
    found: dict[str, Any] = raftkit.json("storage", "info", *arguments)["data"]["identity"]
    return found


@pytest.mark.slow
def test_a_store_is_described_and_checked(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1")
    data = raftkit.json("storage", "verify", "--id", "n1")["data"]
    assert data["findings"] == []
    assert data["entries"] == data["log"]["last"]["index"] + 1
    assert len(data["log_sha256"]) == 64
    assert identity(raftkit, "--id", "n1")["node"] == "n1"
    assert "is intact" in raftkit("storage", "verify", "--id", "n1").stdout


@pytest.mark.slow
def test_a_file_that_is_not_read_because_of_id_is_named(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1")
    Path("raftkit.toml").write_text('[node]\nid = "n2"\ndata_dir = "elsewhere"\n')
    looked = raftkit("storage", "info", "--id", "n1")
    assert looked.exit_code == 0
    assert "./raftkit.toml is not read, because --id is given; to read it: -c FILE" in looked.stderr


@pytest.mark.slow
def test_every_damage_is_named_and_is_exit_10(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1")
    sql("n1", "UPDATE log SET payload = x'00' WHERE idx IN (2, 3)")
    document = raftkit.json("storage", "verify", "--id", "n1", code=10)
    assert [finding["where"] for finding in document["data"]["findings"]] == ["entry 2", "entry 3"]
    assert document["error"]["code"] == "STORAGE_CORRUPT"
    assert "member rejoin n1" in document["error"]["hint"]
    result = raftkit("storage", "verify", "--id", "n1")
    assert result.stderr.count("damaged: log, entry ") == 2
    assert raftkit("storage", "backup", "bad.backup", "--id", "n1").exit_code == 10, "nothing damaged is copied"
    assert not Path("bad.backup").exists()


@pytest.mark.slow
def test_an_interrupted_check_tells_the_damage_found_so_far(
    raftkit: Any, keeper: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def interrupted(*_: Any) -> None:
        signal.raise_signal(signal.SIGINT)
        await asyncio.sleep(60)

    keeper.make("n1")
    sql("n1", "UPDATE log SET payload = x'00' WHERE idx = 2")
    monkeypatch.setattr("raftkit_core.offline.verify._check_snapshot", interrupted)
    document = raftkit.json("storage", "verify", "--id", "n1", code=130)
    assert document["error"]["code"] == "INTERRUPTED"
    assert [finding["where"] for finding in document["data"]["findings"]] == ["entry 2"]


@pytest.mark.slow
def test_the_data_of_a_durable_machine_belongs_to_a_sound_store(raftkit: Any, keeper: Any) -> None:
    """Purged entries exist only in the machine's data. A user who forgets to name the machine must not be told to wipe
    the node."""
    keeper.make_durable("n1")
    words = ["--id", "n1", "--state-machine", "sqlite-kv:kv.db"]
    assert raftkit.json("storage", "verify", *words)["data"]["findings"] == []
    unnamed = raftkit.json("storage", "verify", "--id", "n1", "--state-machine", "kv", code=10)["error"]
    assert "--state-machine sqlite-kv:kv.db" in unnamed["hint"]
    assert "rejoin" not in unnamed["hint"]
    assert "--state-machine" in raftkit.json("storage", "backup", "x.backup", "--id", "n1", code=10)["error"]["hint"]
    raftkit.json("storage", "backup", "n1.backup", *words)
    for path in Path("raftkit-data/n1").glob("kv.db*"):
        path.unlink()
    for path in Path("raftkit-data/n1/snapshots").glob("*"):
        path.unlink()
    lost = raftkit.json("storage", "verify", *words, code=10)
    assert [finding["part"] for finding in lost["data"]["findings"]] == ["state machine"]
    assert not Path("raftkit-data/n1/kv.db").exists(), "a look makes nothing"


@pytest.mark.slow
def test_a_durable_machine_of_another_cluster_names_the_flag(raftkit: Any, keeper: Any) -> None:
    keeper.make_durable("n1")
    words = ["--state-machine", "sqlite-kv:kv.db", "--cluster", "other"]
    for command in ["storage", "verify", "--id", "n1"], ["recover", "raftkit-data/n1"]:
        assert "with --cluster default" in raftkit.json(*command, *words, code=10)["error"]["hint"]


@pytest.mark.slow
@pytest.mark.thorough
def test_a_restored_store_of_a_durable_machine_is_recovered_before_the_machine_has_data(
    raftkit: Any, keeper: Any
) -> None:
    keeper.make_durable("n1")
    machine = ["--state-machine", "sqlite-kv:kv.db"]
    raftkit.json("storage", "backup", "n1.backup", "--id", "n1", *machine)
    raftkit.json("storage", "restore", "n1.backup", "--data-dir", "there", *machine, "--yes")
    assert raftkit.json("storage", "verify", "--id", "n1", "--data-dir", "there", *machine)["data"]["findings"] == []
    assert raftkit.json("recover", "n1=there", *machine, "--yes")["data"]["applied"] is True


@pytest.mark.slow
@pytest.mark.thorough
def test_a_store_of_a_replicated_class_is_checked_copied_and_recovered(
    raftkit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("stored_tally.py").write_text(
        "from raftkit_core import Replicated, command\n"
        "class Tally(Replicated):\n"
        "    counts: dict[str, int]\n"
        "    @command\n"
        "    def add(self, name: str) -> int:\n"
        "        self.counts[name] = self.counts.get(name, 0) + 1\n"
        "        return self.counts[name]\n"
    )
    monkeypatch.syspath_prepend(Path.cwd())
    tally: Any = import_module("stored_tally").Tally
    machine = ["--state-machine", "import:stored_tally:Tally"]

    def add(folder: str, **options: Any) -> int:
        with open_raft(
            "n1",
            network="memory:tally",
            data_dir=folder,
            state_machine=tally,
            config=Config(
                snapshot_policy=SnapshotPolicy.LogsSinceLast(2),
                heartbeat_interval_ms=20,
                leader_lease_ms=50,
                election_timeout_min_ms=60,
                election_timeout_max_ms=120,
            ),
            **options,
        ) as raft:
            return [tally(raft).add("a").result() for _ in range(5)][-1]

    assert add("here", initial_cluster={"n1": Node("memory:tally/n1")}) == 5
    verified = raftkit.json("storage", "verify", "--id", "n1", "--data-dir", "here", *machine)["data"]
    assert verified["findings"] == []
    assert verified["snapshot"] is not None
    raftkit.json("storage", "backup", "n1.backup", "--id", "n1", "--data-dir", "here", *machine)
    raftkit.json("storage", "restore", "n1.backup", "--data-dir", "there", *machine, "--yes")
    raftkit.json("recover", "n1=there", *machine, "--yes")
    assert add("there") == 10


def test_a_missing_store_is_not_created(raftkit: Any) -> None:
    document = raftkit.json("storage", "verify", "--id", "n9", code=10)
    assert "there is no folder" in document["error"]["message"]
    assert not Path("raftkit-data").exists()


@pytest.mark.slow
@pytest.mark.thorough
def test_a_backup_is_restored_elsewhere_as_another_store(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1")
    before = raftkit.json("storage", "verify", "--id", "n1")["data"]
    assert raftkit.json("storage", "backup", "n1.backup", "--id", "n1", "--dry-run")["data"]["written"] is False
    assert not Path("n1.backup").exists()
    raftkit.json("storage", "backup", "n1.backup", "--id", "n1")
    assert raftkit.json("storage", "backup", "n1.backup", "--id", "n1", code=8)["error"]["code"] == "FILE_EXISTS"
    dry = raftkit.json("storage", "restore", "n1.backup", "--data-dir", "there", "--dry-run")
    assert dry["data"]["entries"] == before["entries"]
    assert not Path("there").exists()
    assert raftkit("storage", "restore", "n1.backup", "--data-dir", "there").exit_code == 2, "it asks first"
    raftkit.json("storage", "restore", "n1.backup", "--data-dir", "there", "--yes")
    after = raftkit.json("storage", "verify", "--id", "n1", "--data-dir", "there")["data"]
    assert (after["log_sha256"], after["log"]) == (before["log_sha256"], before["log"])
    assert after["identity"]["store_id"] != before["identity"]["store_id"]
    again = raftkit.json("storage", "restore", "n1.backup", "--data-dir", "there", "--yes", code=10)
    assert "nothing is overwritten" in again["error"]["message"]
    dry = raftkit.json("storage", "restore", "n1.backup", "--data-dir", "there", "--dry-run", code=10)
    assert dry["error"] == again["error"]


@pytest.mark.slow
def test_a_folder_that_cannot_be_created_is_reported(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1")
    raftkit.json("storage", "backup", "n1.backup", "--id", "n1")
    for folder in ("n1.backup/there", "/proc/there"):
        error = raftkit.json("storage", "restore", "n1.backup", "--data-dir", folder, "--yes", code=10)["error"]
        assert error["code"] == "STORAGE"
        assert f"cannot make {folder}" in error["message"]
        assert "permissions" in error["hint"]


@pytest.mark.slow
def test_an_interrupted_copy_hints_to_run_it_again(raftkit: Any, keeper: Any, monkeypatch: Any) -> None:
    """The hint must not point to a cluster, because nothing was sent to one."""
    keeper.make("n1")
    from raftkit_core.offline import move

    def ctrl_c(*_: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(move, "walk_log", ctrl_c)
    error = raftkit.json("storage", "backup", "n1.backup", "--id", "n1", code=130)["error"]
    assert error["code"] == "INTERRUPTED"
    assert "same command again" in error["hint"]
    assert not Path("n1.backup").exists()


@pytest.mark.slow
@pytest.mark.thorough
def test_a_migrated_store_keeps_its_id_and_the_old_one_is_retired(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1")
    before = raftkit.json("storage", "verify", "--id", "n1")["data"]
    words = ["storage", "migrate", "--id", "n1", "--from", "sqlite:raft.db", "--to", "sqlite:new.db"]
    assert raftkit.json(*words, "--dry-run")["data"]["written"] is False
    assert not Path("raftkit-data/n1/new.db").exists()
    assert "both sqlite:raft.db" in raftkit.json(*words[:-1], "sqlite:raft.db", "--yes", code=2)["error"]["message"]
    raftkit.json(*words, "--yes")
    again = raftkit.json(*words, "--yes", code=10)["error"]
    assert "is finished" in again["message"]
    after = raftkit.json("storage", "verify", "--id", "n1", "--storage", "sqlite:new.db")["data"]
    assert after == before | {"location": after["location"]}
    assert identity(raftkit, "--id", "n1")["retired"].startswith("migrated to sqlite:new.db at /")


@pytest.mark.slow
@pytest.mark.thorough
def test_a_recovery_says_what_it_would_do_and_then_does_it(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1", "n2", "n3")
    plan = raftkit("recover", "raftkit-data/n1")
    assert plan.exit_code == 0
    assert "nothing was changed" in plan.stdout
    assert "n2, n3: current data not compared" in plan.stderr
    old = identity(raftkit, "--id", "n1")["cluster_id"]
    data = raftkit.json("recover", "n1=raftkit-data/n1", "--yes")["data"]
    assert (data["survivor"], data["applied"], data["voters_not_looked_at"]) == ("n1", True, ["n2", "n3"])
    assert Path(data["backup"]).exists()
    now = identity(raftkit, "--id", "n1")
    assert now["cluster_id"] == data["new_cluster_id"] != old == data["old_cluster_id"]
    assert now["retired"] is None


@pytest.mark.slow
@pytest.mark.thorough
def test_a_recovery_that_broke_off_is_run_again_to_its_end(raftkit: Any, keeper: Any, monkeypatch: Any) -> None:
    keeper.make("n1", "n2", "n3")
    from raftkit_core.offline import recover

    async def out_of_space(*_: Any) -> None:
        raise StorageError("no space left", subject="log", verb="write")

    with monkeypatch.context() as patch:
        patch.setattr(recover, "write_log", out_of_space)
        raftkit.json("recover", "raftkit-data/n1", "--yes", code=10)
    begun = identity(raftkit, "--id", "n1")
    assert begun["retired"].startswith("not finished")
    data = raftkit.json("recover", "raftkit-data/n1", "--yes")["data"]
    assert (data["applied"], data["survivor"]) == (True, "n1")
    assert data["backup"] is None, "it was written when the recovery began"
    assert len(list(Path("raftkit-data").glob("*.raftkit-backup"))) == 1
    now = identity(raftkit, "--id", "n1")
    assert (now["retired"], now["cluster_id"]) == (None, data["new_cluster_id"])


@pytest.mark.slow
def test_a_folder_without_a_store_stays_as_it_is(raftkit: Any) -> None:
    """A mistyped --data-dir is not reported as damage, and nothing is created there."""
    Path("wrong").mkdir()
    for verb in ("info", "verify"):
        error = raftkit.json("storage", verb, "--id", "n1", "--data-dir", "wrong", code=10)["error"]
        assert error["code"] == "STORAGE"
        assert "there is no store of n1" in error["message"]
        assert "--data-dir" in error["hint"]
    for words in (["storage", "backup", "x.backup", "--id", "n1", "--data-dir", "wrong"], ["recover", "n1=wrong"]):
        assert "there is no store of n1" in raftkit.json(*words, code=10)["error"]["message"]
    assert list(Path("wrong").iterdir()) == []


@pytest.mark.slow
@pytest.mark.thorough
def test_of_several_stores_the_newest_survives_and_the_others_are_retired(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1", "n2", "n3")
    last = raftkit.json("storage", "info", "--id", "n2")["data"]["log"]["last"]["index"]
    sql("n1", f"DELETE FROM log WHERE idx = {last}")
    sql("n1", "SELECT 1")
    data = raftkit.json("recover", "raftkit-data/n2", "raftkit-data/n3", "--yes")["data"]
    other = "n3" if data["survivor"] == "n2" else "n2"
    assert "recovered from" in identity(raftkit, "--id", other)["retired"]
    assert data["had_quorum"] is True


@pytest.mark.slow
@pytest.mark.thorough
def test_a_snapshot_is_saved_looked_into_and_restored(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1", snapshot=Path("state.snapshot"))
    raftkit.cluster.serve_snapshot(Path("state.snapshot"))
    saved = raftkit.json("snapshot", "save", "mine.snapshot")["data"]
    assert Path("mine.snapshot").read_bytes() == raftkit.cluster.snapshot_bytes
    seen = raftkit.json("snapshot", "inspect", "mine.snapshot")["data"]
    assert seen["snapshot"] == saved["snapshot"]
    assert seen["state_machine"] == "kv/1"
    words = ["snapshot", "restore", "mine.snapshot", "--id", "n7", "--cluster", "copy"]
    assert raftkit.json(*words)["data"]["applied"] is False
    assert not Path("raftkit-data/n7").exists()
    done = raftkit.json(*words, "--yes")["data"]
    assert done["cluster_id"] not in (None, seen["cluster_id"])
    assert identity(raftkit, "--id", "n7", "--cluster", "copy")["cluster_id"] == done["cluster_id"]
    assert "nothing is overwritten" in raftkit.json(*words, code=10)["error"]["message"]


@pytest.mark.slow
def test_an_incomplete_download_is_not_saved(raftkit: Any, keeper: Any) -> None:
    keeper.make("n1", snapshot=Path("state.snapshot"))
    raftkit.cluster.serve_snapshot(Path("state.snapshot"))
    raftkit.cluster.snapshot_bytes = raftkit.cluster.snapshot_bytes[:-3]
    assert (
        raftkit.json("snapshot", "save", "mine.snapshot", "--node", "n1", code=10)["error"]["code"] == "STORAGE_CORRUPT"
    )
    assert not Path("mine.snapshot").exists()


# --- rejoin ---------------------------------------------------------------------------------------------------------


def changes(raftkit: Any) -> list[str]:
    wanted = ("change_membership", "add_learner", "remove_nodes")
    return [f"{name} {argument}" for name, argument in raftkit.cluster.calls if name in wanted]


@pytest.mark.slow
def test_a_wiped_voter_is_removed_added_and_promoted(raftkit: Any) -> None:
    raftkit.cluster.bind()
    raftkit.cluster.store_ids["n3"] = "9" * 32
    assert raftkit.json("member", "rejoin", "n3", "--dry-run")["data"]["steps"] == ["remove", "add", "promote"]
    assert changes(raftkit) == []
    assert raftkit("member", "rejoin", "n3").exit_code == 2, "it asks first"
    assert raftkit.json("member", "rejoin", "n3", "--yes")["data"]["done"] is True
    assert changes(raftkit) == [
        "add_learner n3",  # so that a node whose code does not fit is refused before it is removed
        "change_membership (['n1', 'n2'], False, False)",
        "add_learner n3",
        "change_membership (['n1', 'n2', 'n3'], True, False)",
    ]


@pytest.mark.slow
def test_an_interrupted_rejoin_goes_on_with_what_is_left(raftkit: Any) -> None:
    raftkit.cluster.bind()
    del raftkit.cluster.members["n3"]
    document = raftkit.json("member", "rejoin", "n3", code=3)
    assert "--url" in document["error"]["hint"]
    assert raftkit.json("member", "rejoin", "n3", "--url", "fake://n3")["data"]["steps"] == ["add", "promote"]
    raftkit.cluster.members["n3"] = (raftkit.cluster.members["n3"][0], False)
    raftkit.cluster.bind()
    assert raftkit.json("member", "rejoin", "n3")["data"]["steps"] == ["promote"]


@pytest.mark.slow
def test_a_member_that_moved_keeps_its_vote(raftkit: Any) -> None:
    raftkit.cluster.bind()
    store_id = raftkit.cluster.members["n3"][0].store_id
    raftkit.cluster.members["n3"] = (Node("fake://n3-was-here", store_id=store_id, tags={"zone": "a"}), True)
    assert raftkit.json("member", "rejoin", "n3", "--url", "fake://n3")["data"]["steps"] == ["move"]
    assert raftkit.cluster.members["n3"] == (Node("fake://n3", store_id=store_id, tags={"zone": "a"}), True)
    assert changes(raftkit) == []
    assert raftkit.json("member", "rejoin", "n3", "--url", "fake://n3")["data"]["steps"] == []


@pytest.mark.slow
def test_a_moved_member_is_removed_and_added_if_the_client_cannot_change_addresses(raftkit: Any) -> None:
    raftkit.cluster.bind()
    store_id = raftkit.cluster.members["n3"][0].store_id
    raftkit.cluster.members["n3"] = (Node("fake://n3-was-here", store_id=store_id), True)
    raftkit.cluster.refusals["move_member"] = ConfigError("this client cannot move members")
    assert raftkit.json("member", "rejoin", "n3", "--url", "fake://n3")["data"]["done"] is True
    assert [change.split()[0] for change in changes(raftkit)] == [
        "change_membership",
        "add_learner",
        "change_membership",
    ]


def test_a_member_with_its_own_store_needs_no_rejoin(raftkit: Any) -> None:
    raftkit.cluster.bind()
    result = raftkit("member", "rejoin", "n3")
    assert "nothing to do" in result.stdout
    assert changes(raftkit) == []


def test_a_node_that_is_down_or_another_one_is_not_rejoined(raftkit: Any) -> None:
    raftkit.cluster.bind()
    raftkit.cluster.down.add("n3")
    assert raftkit.json("member", "rejoin", "n3", code=4)["error"]["code"] == "UNREACHABLE"
    document = raftkit.json("member", "rejoin", "n3", "--url", "fake://n1", code=10)
    assert "there is n1, not n3" in document["error"]["message"]


@pytest.mark.parametrize("verb", ["recover", "storage info"])
def test_a_source_without_a_store_is_refused(raftkit: Any, verb: str) -> None:
    words = ["recover", "absent"] if verb == "recover" else ["storage", "info", "--id", "absent"]
    assert raftkit.json(*words, code=10)["error"]["hint"]


@pytest.mark.parametrize("verb", ["info", "verify"])
def test_without_an_id_the_hint_names_the_subcommand_that_was_typed(raftkit: Any, verb: str) -> None:
    hint = raftkit.json("storage", verb, code=9)["error"]["hint"]
    assert hint.startswith(f"name it: raftkit storage {verb} --id n1")


@pytest.mark.slow
@pytest.mark.parametrize(("index", "why"), [(1, "entry 1"), (9999, "ends before entry 9999")])
def test_a_refused_storage_skip_exits_8_with_condition_failed(raftkit: Any, keeper: Any, index: int, why: str) -> None:
    keeper.make("n1")
    error = raftkit.json("--yes", "storage", "skip", str(index), "--id", "n1", code=8)["error"]
    assert (error["code"], error["outcome"]) == ("CONDITION_FAILED", "not_applied")
    assert why in error["message"]
