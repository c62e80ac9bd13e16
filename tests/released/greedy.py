"""A replicated class with a command that ends the process, if the node's data folder has a file ``small``."""

import os
import sys
from pathlib import Path

from raftkit_core import Replicated, command, query


class Greedy(Replicated, name="greedy/1"):
    total: int = 0

    @command
    def add(self, amount: int) -> int:
        if amount >= 1000 and Path(sys.argv[sys.argv.index("--data-dir") + 1], "small").exists():
            os._exit(137)
        self.total += amount
        return self.total

    @query
    def read(self) -> int:
        return self.total
