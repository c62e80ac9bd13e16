"""Remembers a member's addresses and tags while ``member rejoin`` has removed it, so that a repetition finds them."""

from contextlib import suppress
from urllib.parse import quote

import msgspec

from raftkit_cli.invocation.contexts import config_file, write_atomically
from raftkit_core.types.membership import Node


class RejoinNote:
    """If the user's folder of settings cannot be written, a repetition needs ``--url``."""

    def __init__(self, cluster_id: str | None, node_id: str) -> None:
        self._path = config_file(quote(f"rejoin-{cluster_id}-{node_id}.json", safe=""))

    def read(self) -> Node | None:
        with suppress(OSError, msgspec.DecodeError):
            return None if self._path is None else msgspec.json.decode(self._path.read_bytes(), type=Node)
        return None

    def write(self, node: Node) -> None:
        if self._path is not None:
            with suppress(OSError):
                self._path.parent.mkdir(parents=True, exist_ok=True)
                write_atomically(self._path, msgspec.json.encode(node).decode())

    def remove(self) -> None:
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink()
