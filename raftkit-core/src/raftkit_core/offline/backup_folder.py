"""Names and prunes the files in a folder of backups. Everything here blocks."""

import os
import re
import secrets
import shutil
import time
from calendar import timegm
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from raftkit_core.errors import NoSpace, StorageError
from raftkit_core.offline.seed import inspect
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_core.types.units import human_bytes
from raftkit_core.util.durable_files import make_durable_folder
from raftkit_core.util.new_files import sync_backup_folder, translated

DEFAULT_FOLDER = "backups"
"""In the data folder, for the backups from before a migration, unless the settings name another."""
UNMARKED = ""
BEFORE_UPGRADE = "before_upgrade"
"""The mark of a backup that was saved before the cluster recorded new stored types."""
LEFTOVER_SECONDS = 3600
"""An unfinished backup that has not grown for this long belongs to no running job."""
DAY_SECONDS = 86_400
_TIME = "%Y%m%dT%H%M%SZ"
_STAMP = r"\d{8}T\d{6}Z-[0-9a-f]{6}"


class BackupFolder:
    """A folder that may hold backups of several clusters, and that several nodes may share. Each file name contains a
    named group, the cluster id and a timestamp that increases from one backup to the next."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._intact: set[Path] = set()
        """The kept files that :meth:`prune` has read. It does not read all of them again at every backup."""

    def _matching(self, pattern: str) -> list[Path]:
        with translated(self.path, "read"):
            return sorted(path for path in self.path.iterdir() if re.fullmatch(pattern, path.name))

    def backups(self, cluster_id: str) -> list[Path]:
        """The backups of one cluster that have no mark, oldest first."""
        found = self._matching(rf"raftkit-(.+-)?{re.escape(cluster_id)}-{_STAMP}\.snapshot")
        return sorted(found, key=lambda path: path.name.split("-")[-2:])

    def of_group(self, group: str, *marks: str) -> dict[Path, float]:
        """The backups of all clusters of ``group`` that have one of these ``marks``, with their dates, oldest first.
        Raises: StorageError, unless there is no such folder."""
        name = "" if group == DEFAULT_GROUP else f"{re.escape(_in_name(group))}-"
        suffixes = "|".join(mark and f"-{mark}" for mark in marks)
        try:
            found = self._matching(rf"raftkit-{name}[0-9a-f]{{32}}-{_STAMP}({suffixes})\.snapshot")
        except StorageError as error:
            if not isinstance(error.__cause__, FileNotFoundError | NotADirectoryError):
                raise
            found = []
        return dict(sorted(dates_of(found).items(), key=lambda item: item[1]))

    def other_groups(self, groups: Iterable[str]) -> list[str]:
        """The groups besides ``groups`` that have a backup without a mark, as the file names spell them."""
        pattern = rf"raftkit-(?:(.+)-)?[0-9a-f]{{32}}-{_STAMP}\.snapshot"
        found = {re.sub(pattern, r"\1", path.name) or DEFAULT_GROUP for path in self._matching(pattern)}
        return sorted(found - {*map(_in_name, groups)})

    def new_file(self, cluster_id: str, mark: str | None, group: str = DEFAULT_GROUP) -> Path:
        """Return a file name that sorts after all earlier backups, even if the clock was set back or two backups fall
        into one second.

        A doubtful backup has a ``mark``, such as ``stale``. :meth:`backups` ignores it, so it never causes a good
        backup to be pruned.
        """
        seconds = int(time.time())
        for newest in self.backups(cluster_id)[-1:]:
            with suppress(ValueError):
                seconds = max(seconds, timegm(time.strptime(newest.stem.split("-")[-2], _TIME)) + 1)
        suffix = secrets.token_hex(3) + (f"-{mark}" if mark else "")
        owner = cluster_id if group == DEFAULT_GROUP else f"{_in_name(group)}-{cluster_id}"
        return self.path / f"raftkit-{owner}-{time.strftime(_TIME, time.gmtime(seconds))}-{suffix}.snapshot"

    def prune(self, cluster_id: str, keep: int, warn: Callable[[str], None], days: int = 0) -> list[Path]:
        """Delete the backups that are older than the newest ``keep`` intact ones, and return them. The first of each of
        their last ``days`` days stays, because spoiled data may be noticed late."""
        old = self.backups(cluster_id)
        if len(old) <= keep:
            return []
        intact: set[Path] = set()
        while old and len(intact) < keep:
            path = old.pop()
            try:
                if path not in self._intact:
                    inspect(path)
                intact.add(path)
            except StorageError as error:
                warn(f"{error.message}; it does not count as a backup")
        self._intact = intact
        firsts: dict[float, Path] = {}
        for path, date in dates_of(old).items():  # with a wrong clock on one node, the days alternate
            firsts.setdefault(date // DAY_SECONDS, path)
        kept = list(firsts.values())[-days:] if days else []
        return self._delete([path for path in old if path not in kept])

    def prune_upgrades(self, group: str, until: float) -> list[Path]:
        """Delete the backups from before an upgrade that were saved before the date ``until``, and return them."""
        old = [path for path, date in self.of_group(group, BEFORE_UPGRADE).items() if date < until]
        return self._delete(old) if old else []

    def remove_leftovers(self) -> list[Path]:
        """Delete the unfinished files of killed runs, and return them."""
        found = self._matching(rf"\.raftkit-[\w%.~-]+-{_STAMP}(-\w+)?\.snapshot\.\w+\.tmp")
        return self._delete([path for path, date in dates_of(found).items() if time.time() - date > LEFTOVER_SECONDS])

    def _delete(self, paths: list[Path]) -> list[Path]:
        with translated(self.path, "write"):
            for path in paths:
                path.unlink(missing_ok=True)
            sync_backup_folder(self.path)
        return paths


def dates_of(paths: Iterable[Path]) -> dict[Path, float]:
    """When each file was written. One that another node has just deleted is left out. Raises: StorageError."""
    dates = {}
    for path in paths:
        with translated(path, "read"), suppress(FileNotFoundError):
            dates[path] = path.stat().st_mtime
    return dates


def is_of_other_group(path: Path, group: str) -> bool:
    """Only its name tells the group of a backup, and only if raftkit has chosen it."""
    found = re.fullmatch(rf"raftkit-(?:(.+)-)?[0-9a-f]{{32}}-{_STAMP}(-\w+)?\.snapshot", path.name)
    return found is not None and (found[1] or DEFAULT_GROUP) != _in_name(group)


def set_date(path: Path, date: float) -> None:
    """A file server has a clock of its own. Some forbid this, and the file then keeps their date."""
    with suppress(OSError):
        os.utime(path, (date, date))


def make_room(folder: Path, size_bytes: int, reserve_bytes: int) -> None:
    """Create ``folder`` for a file of this size. A node on the same disk refuses writes without its reserve and room
    for a snapshot, so both must be left. Raises: NoSpace, StorageError."""
    with translated(folder, "write"):
        make_durable_folder(folder)
        disk = shutil.disk_usage(folder)
    needed_bytes = 2 * size_bytes + min(reserve_bytes, disk.total // 4)
    if disk.total and disk.free < needed_bytes:
        message = f"{folder} needs {human_bytes(needed_bytes)} of disk, and {human_bytes(disk.free)} is free"
        raise NoSpace(message, hint="free space there, or enlarge the disk")


def _in_name(group: str) -> str:
    return quote(group, safe="")[:100]
