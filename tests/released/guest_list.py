"""A class that has a unique index wherever raftkit has indexes."""

from dataclasses import field

import raftkit_core
from raftkit_core import Replicated, command


class Guests(Replicated, name="guests/1", run_on="leader"):
    names: dict[int, str] = field(default_factory=dict)

    if hasattr(raftkit_core, "index"):
        by_name = raftkit_core.index(names, lambda name: name, unique=True)

    @command
    def add(self, id: int, name: str) -> None:
        self.names[id] = name
