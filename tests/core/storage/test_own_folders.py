"""An adapter owns the folder that its ``StoreLock`` locks, and otherwise only the files that it lists."""

import pytest

from raftkit_core.storage.data_folder import DataFolder
from raftkit_core.storage.lock import StoreLock
from raftkit_core.types.space import UsesDisk
from raftkit_sqlite import SqliteKvStateMachine, SqliteLogStorage


class Database(UsesDisk):
    def __init__(self, folder, file, locked):
        self.folder, self.file = folder, file
        self.lock = locked and StoreLock(locked)

    def local_folder(self):
        return self.folder

    def local_files(self):
        return [self.file]


@pytest.mark.parametrize(
    ("folder", "locked", "lock_files", "expected"),
    [
        ("db/1", "db/1", ["db/1"], ["db/1", "db/1.lock"]),
        ("db/1", "db/1", [], ["db/1"]),
        ("db/1", "db", ["db"], ["db", "db.lock"]),
        (".", "db", ["db"], ["db", "db.lock"]),
        ("db", None, ["db"], ["db", "db.lock"]),  # it makes its lock in open
        ("db/1", None, [], ["db/1/CURRENT"]),
        ("db/1", None, ["db"], ["db/1/CURRENT"]),
        ("db/1", None, ["db/1", "db/1/CURRENT"], ["db/1/CURRENT", "db/1/CURRENT.lock"]),
        ("db/1", "db/1/CURRENT", ["db/1"], ["db/1/CURRENT"]),
        (".", ".", [], ["db/1/CURRENT"]),
    ],
)
def test_what_a_rejoin_moves(tmp_path, folder, locked, lock_files, expected):
    (tmp_path / "db/1").mkdir(parents=True)
    for name in ("db/1/CURRENT", "db/1/table", *(f"{each}.lock" for each in lock_files)):
        (tmp_path / name).touch()
    database = Database(tmp_path / folder, tmp_path / "db/1/CURRENT", locked and tmp_path / locked)
    assert DataFolder(tmp_path, "n1").paths_of([database]) == [tmp_path / name for name in expected]


def test_sqlite_kv_shares_its_folder(tmp_path):
    (tmp_path / "state").mkdir()
    for name in ("state/kv.db", "state/kv.db.lock", "state/other.db", "state.lock"):
        (tmp_path / name).touch()
    found = DataFolder(tmp_path, "n1").paths_of([SqliteKvStateMachine(tmp_path / "state/kv.db")])
    assert [path.name for path in found] == ["kv.db", "kv.db.lock"]


def create(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


@pytest.mark.parametrize("adapter", [SqliteKvStateMachine, SqliteLogStorage])
def test_sqlite_without_its_lock_file_does_not_adopt_that_of_another_program(tmp_path, adapter):
    create(tmp_path, "state/own.db", "state/other.db", "state.lock")
    assert DataFolder(tmp_path, "n1").paths_of([adapter(tmp_path / "state/own.db")]) == [tmp_path / "state/own.db"]


def test_a_store_in_the_locked_folder_is_moved_only_by_its_own_node(tmp_path):
    create(tmp_path, "db/CURRENT", "db/writer.lock", "db/b/raft.db", "db/b/raft.db.lock")
    database, folder = Database(tmp_path / "db", tmp_path / "db/CURRENT", tmp_path / "db"), DataFolder(tmp_path, "n1")
    assert folder.paths_of([database]) == [tmp_path / "db/CURRENT"]
    assert folder.paths_of([database, SqliteLogStorage(tmp_path / "db/b/raft.db")]) == [tmp_path / "db"]


@pytest.mark.needs("O_NOFOLLOW")
def test_a_link_to_a_folder_with_only_the_listed_files_is_no_obstacle(tmp_path):
    create(tmp_path, "v2/CURRENT")
    (tmp_path / "db").symlink_to("v2")
    database = Database(tmp_path / "db", tmp_path / "db/CURRENT", tmp_path / "db")
    assert DataFolder(tmp_path, "n1").paths_of([database]) == [tmp_path / "v2/CURRENT"]
