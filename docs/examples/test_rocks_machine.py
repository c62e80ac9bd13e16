"""Runs the conformance kit on ``rocks_machine.py``."""

from random import Random

import rocks_machine
from rocks_machine import Get, Put

from raftkit_core.testing import StateMachineConformance


class TestRocks(StateMachineConformance):
    url = "import:rocks_machine:Rocks"  # without python_files, because the driver is written in C++

    def commands(self, count):
        return [Put(f"key {number % max(count // 2, 9)}", b"%d" % number) for number in range(count)]

    def refusal(self):
        return [Put("a", b"1")], Put("", b"2")

    def large_commands(self):
        return [Put(letter, Random(letter).randbytes(300_000)) for letter in "abcdefgh"]  # RocksDB compresses

    def queries(self):
        return [Get(f"key {number}") for number in (*range(9), 999)]

    async def store_exists(self, opener):
        return any(self.folder.iterdir())

    async def make_next_write_fail(self, machine):
        commit = rocks_machine.commit

        def fail(db, changes):
            rocks_machine.commit = commit
            raise Exception("IO error: No space left on device")

        rocks_machine.commit = fail
