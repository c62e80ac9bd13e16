"""Finds the settings that were edited in the files of a running node. A reload puts none of them in force."""

import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkit_core.config_file import load_node_file
from raftkit_core.errors import ConfigError
from raftkit_core.util.text_files import read_text

_UNREADABLE = (ConfigError, OSError, ValueError)


class EditedSettings:
    def __init__(self, path: Path | None) -> None:
        self._path = _rereadable(path)
        self._at_start: dict[str, Any] = {}
        with suppress(*_UNREADABLE):
            self._at_start = self._values()

    def warning(self) -> str | None:
        """It names no value, because a URL may have a password."""
        try:
            now = self._values()
        except _UNREADABLE as error:
            return f"the node would not start again with its edited file: {error}"
        edited = sorted(name for name in now | self._at_start if now.get(name) != self._at_start.get(name))
        return f"these edited settings need a restart: {', '.join(edited)}" if edited else None

    def _values(self) -> dict[str, Any]:
        return {} if self._path is None else _values_in(self._path)


def _rereadable(path: Path | None) -> Path | None:
    return path.absolute() if path is not None and path.is_file() else None  # a pipe can be read only once


def _values_in(path: Path) -> dict[str, Any]:
    file = load_node_file(path)
    file.config({})
    tables = tomllib.loads(read_text(path)) | {"raft": file.raft, "client": {}}
    return {f"[{name}] {key}": value for name, table in tables.items() for key, value in table.items()}
