"""Keys as a class that runs on the leader, so that the checker of key-value histories can judge it."""

import uuid
from dataclasses import dataclass

from raftkit_core import Replicated, command, query


@dataclass
class Register:
    value: bytes
    revision: int


@dataclass
class Receipt:
    ticket: str
    """Random, so that a second run of a command gives another result than the first."""
    revision: int
    previous_revision: int


class Unmet(Exception):
    """The condition of a change does not hold."""


class Registers(Replicated, name="registers/1", run_on="leader"):
    registers: dict[str, Register]
    revision: int
    tickets: dict[str, list[str]]
    """For the id of each call, one ticket for each time that it has taken effect."""

    @command
    def assign(self, call_id: str, key: str, value: bytes | None, if_revision: int | None = None) -> Receipt:
        """Put ``value``, or delete the key. It checks its condition last, so a refusal must undo its changes."""
        self.revision += 1
        self.tickets.setdefault(call_id, []).append(ticket := uuid.uuid4().hex)
        previous = self.registers.pop(key, Register(b"", 0))
        if value is not None:
            self.registers[key] = Register(value, self.revision)
        if if_revision not in (None, previous.revision):
            raise Unmet
        return Receipt(ticket, self.revision, previous.revision)

    @command
    def swap(self, call_id: str, key: str, expected: bytes | None, value: bytes) -> Receipt:
        if expected != (self.registers[key].value if key in self.registers else None):
            raise Unmet
        return self.assign(call_id, key, value).result()

    @query
    def look(self, key: str) -> Register | None:
        return self.registers.get(key)

    @query
    def all_tickets(self) -> dict[str, list[str]]:
        return self.tickets
