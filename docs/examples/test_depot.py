"""Runs the conformance kit on ``depot.py``, with every test hook."""

import errno

import depot
from depot import Add, Count

from raftkit_core.testing import StateMachineConformance


class TestDepot(StateMachineConformance):
    url = "import:depot:Depot"
    python_files = True  # all writes go through Python's os or sqlite3, so the kit can simulate power losses

    def commands(self, count):
        """Commands of every kind that reach all of the data. Some are refused."""
        return [Add(f"item {number % 50}", number % 7 - 1) for number in range(count)]

    def refusal(self):
        """Commands, and one that is refused after them."""
        return [Add("bolt", 1)], Add("bolt", -5)

    def large_commands(self):
        """A few commands that make the snapshot larger than 2 MiB."""
        return [Add(letter * 300_000, 1) for letter in "abcdefgh"]

    def queries(self):
        """Queries whose answers the commands change."""
        return [Count(f"item {number}") for number in range(50)]

    async def store_exists(self, opener):
        return any(self.folder.iterdir())

    async def make_next_write_fail(self, machine):
        """Fail once. After that, the state machine itself must refuse to write."""
        write = depot.write_durably

        def fail(path, content):
            depot.write_durably = write
            raise OSError(errno.ENOSPC, "no space left")

        depot.write_durably = fail
