"""Keeps ``raftkit storage migrate`` out of a folder that belongs to another store, and is moved or deleted with it."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.node.offline import Parts
from raftkit_core.offline.store import open_store
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_core.storage.own_folders import locked_folder
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.types.space import UsesDisk


async def check_apart(source: Parts, target: Parts) -> None:
    """Raises: CliError if the log of ``target`` would be in such a folder, unless the migration is half done."""
    if (place := _place_of(target.log, target)) is None:
        return
    owned = next((each for each in _own_folders(source, target, place) if place.is_relative_to(each)), None)
    if owned is None:
        return
    async with open_store(source.log, source.snapshots, source.context) as store:
        if store.identity.retired:  # an older release has begun it, and only the target can still be used
            return
    raise CliError(
        "USAGE",
        f"nothing was changed: --to is in {owned}, which belongs to another store and is moved or deleted with it",
        hint="name a location beside that folder",
    )


def _own_folders(source: Parts, target: Parts, place: Path) -> Iterator[Path]:
    roots = {_root_of(source), _root_of(target)}
    old = _place_of(source.log, source)
    if isinstance(source.log, SegmentLogStorage) and old is not None and old != _root_of(source):
        yield old
    for adapter in (source.log, source.snapshots, source.machine):
        folder = None
        with suppress(Exception):  # a plugin need not know its files before it has been opened
            is_of_snapshots = isinstance(adapter, FileSnapshotStorage)
            folder = _place_of(adapter, source) if is_of_snapshots else locked_folder(adapter, _root_of(source))
        if folder is None or (folder := folder.resolve()) == _root_of(source):
            continue
        if adapter is source.log or old is None or not old.is_relative_to(folder):  # else they share it already
            yield folder
    for folder in place.parents if isinstance(target.log, SegmentLogStorage) else (place, *place.parents):
        if folder in roots:
            break
        if (folder / "manifest").is_file() and any(folder.glob("*.seg")):  # a former log, or another node's
            yield folder


def _root_of(parts: Parts) -> Path:
    assert parts.context.data_dir is not None, "a node of the command line has a folder"
    return parts.context.data_dir


def _place_of(adapter: UsesDisk, parts: Parts) -> Path | None:
    with suppress(Exception):  # a plugin need not know its folder before it has been opened
        if (folder := adapter.local_folder()) is not None:
            return (_root_of(parts) / folder).resolve()
    return None
