"""Options of a ``sqlite:`` URL."""

from typing import Annotated, Literal

import msgspec


class SqliteOptions(msgspec.Struct, frozen=True):
    """Settings of one log file.

    ``durability``: ``full`` syncs the disk before a write returns. ``relaxed`` syncs only at checkpoints: a killed
    process loses nothing, but a power loss may lose the last writes *and votes*, so that the node votes twice in a
    term. ``wal_autocheckpoint``: pages (4 KiB) of the write-ahead log after which a write also checkpoints; it limits
    the ``-wal`` file under steady load. An idle log is checkpointed much earlier. ``quick_check``: read the whole file
    at open and check its structure (about 1 s per GiB).
    """

    durability: Literal["full", "relaxed"] = "full"
    wal_autocheckpoint: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 1000
    quick_check: bool = False
