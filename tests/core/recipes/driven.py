"""Runs a replicated class on one machine with a clock that the test moves. It is much faster than ``rehearse``."""

from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.tracking.timers import Fire
from raftkit_core.testing.conformance.machine_case import meta_at


class Driven:
    """A blocking connection for a replicated object."""

    def __init__(self, kind):
        self.machine = machine_type(kind)()

    def write(self, command):
        self.machine.log_index += 1
        return self.machine.apply(self.machine.codec.encode_checked(command)[1])

    def read(self, query, policy):
        return self.machine.query(query)

    def advance(self, ms, *, fires=True):
        """Move the clock. Unless ``fires``, the timers that become due are late."""
        end_ms = self.machine.time_ms + ms
        while fires and (due_ms := self.machine.next_due_ms()) is not None and due_ms <= end_ms:
            self.machine.time_ms = max(due_ms, self.machine.time_ms)
            assert self.machine.fire(Fire()).refusal is None
        self.machine.time_ms = end_ms

    def timer_count(self):
        return len(self.machine.due_commands(2**60, 10_000, True))

    async def restart(self):
        """Continue on a new machine, from a snapshot."""
        old, self.machine = self.machine, type(self.machine)()
        await self.machine.restore(meta_at(old.log_index), old.snapshot())
        self.machine.time_ms = old.time_ms
        assert self.machine.digest() == old.digest()
