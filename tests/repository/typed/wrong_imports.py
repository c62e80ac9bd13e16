"""Only mypy reads this. If it accepted one of these imports, it would report the comment as unused."""
# ruff: noqa: F401

from raftkit_core import RaftError  # type: ignore[attr-defined]
from raftkit_core.plugins import load_plugin  # type: ignore[attr-defined]
from raftkit_core.testing import rehearsal_of  # type: ignore[attr-defined]
from raftkit_http import SyncCleint  # type: ignore[attr-defined]
from raftkit_http.api import Routs  # type: ignore[attr-defined]
from raftkit_sqlite import SqliteLog  # type: ignore[attr-defined]
