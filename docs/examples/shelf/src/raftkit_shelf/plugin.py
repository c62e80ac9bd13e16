"""The plugin: ``shelf:PATH?rewrite_bytes=64MiB``."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import msgspec

from raftkit_core import hookimpl

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from raftkit_core.plugins import AdapterUrl, DoctorCheck, DoctorFinding, StorageRegistry
    from raftkit_core.storage.interface import RaftLogStorage
    from raftkit_core.types.adapter import AdapterContext

raftkit_api = 1


class Options(msgspec.Struct, frozen=True):
    rewrite_bytes: int = 4 * 1024 * 1024


@hookimpl
def raftkit_register_storage(registry: StorageRegistry) -> None:
    registry.add("shelf", _make)


def _make(url: AdapterUrl, context: AdapterContext) -> RaftLogStorage:
    from raftkit_shelf.log_storage import ShelfLogStorage

    options = url.options_as(Options)
    storage = ShelfLogStorage(url.file_path(context.data_dir))
    storage.rewrite_bytes = options.rewrite_bytes
    return storage


@hookimpl
def raftkit_doctor_checks() -> Iterable[DoctorCheck]:
    from raftkit_core.plugins import DoctorCheck

    return [DoctorCheck("shelf: free space", _check_space)]


def _check_space(data_dir: Path | None) -> Iterable[DoctorFinding]:
    from raftkit_core.plugins import DoctorFinding

    if data_dir is not None and data_dir.exists() and shutil.disk_usage(data_dir).free < 2**30:
        return [DoctorFinding("warning", "a rewrite of the file may not fit", hint="keep 1 GiB free")]
    return [DoctorFinding("ok", "there is room to rewrite the file")]
