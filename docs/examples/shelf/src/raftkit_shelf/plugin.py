"""The plugin: ``shelf:PATH?rewrite_bytes=64MiB``."""

from __future__ import annotations

import sys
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

    return [DoctorCheck("shelf: file locks", _check_locks)]


def _check_locks(data_dir: Path | None) -> Iterable[DoctorFinding]:
    from raftkit_core.plugins import DoctorFinding

    if sys.platform == "win32":
        return [DoctorFinding("error", "shelf needs POSIX file locks", hint="run it on Linux or macOS")]
    return [DoctorFinding("ok", "this system has file locks")]
