"""Each kind of state machine, with a command whose argument decodes differently each time."""

from typing import Any
from uuid import UUID, uuid4

import msgspec

from raftkit_core import Replicated, command
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.simple import SimpleStateMachine


class Order(msgspec.Struct):
    item: str
    id: UUID = msgspec.field(default_factory=uuid4)


class Everywhere(Replicated, name="orders/1", run_on="all"):
    count: int

    @command
    def place(self, order: Order) -> int:
        self.count += 1
        return self.count

    @command
    def cancel(self, order: Order) -> int:
        return 0


class OnLeader(Everywhere, name="orders/1", run_on="leader"): ...


class Custom(SimpleStateMachine):
    state_type = Any
    name = "orders/1"
    codec = MsgspecCodec(Order, int)
    count = 0

    def apply(self, command):
        self.count += 1
        return self.count

    def get_state(self):
        return self.count

    def set_state(self, state):
        self.count = state
