"""An adapter owns the folder that its ``StoreLock`` locks, and otherwise only the files that it lists."""

import pytest

from raftkit_core.storage.data_folder import DataFolder
from raftkit_core.storage.lock import StoreLock
from raftkit_core.types.space import UsesDisk
from raftkit_sqlite import SqliteKvStateMachine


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
