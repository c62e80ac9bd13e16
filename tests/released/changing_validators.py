"""Each kind of state machine, with a command whose validator changes the JSON that it is given."""

from typing import Any, Literal
from uuid import uuid4

import msgspec
from pydantic import BaseModel, model_validator

from raftkit_core import Replicated, command
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.simple import SimpleStateMachine


class Card(BaseModel):
    kind: Literal["card"]
    cents: int
    reference: str

    @model_validator(mode="before")
    @classmethod
    def completed(cls, values):
        if not isinstance(values, dict):
            return values
        values.setdefault("reference", uuid4().hex)
        return {**values.pop("details", {}), **values}


class Cash(BaseModel):
    kind: Literal["cash"]


class Everywhere(Replicated, name="till/1", run_on="all"):
    cents: int

    @command
    def pay(self, payment: Card | Cash) -> int:
        self.cents += payment.cents
        return self.cents


class OnLeader(Everywhere, name="till/1", run_on="leader"): ...


class Payment(msgspec.Struct):
    signature: bytes
    """Its base64 makes the node convert the command from the JSON data itself."""
    payment: Any

    def __post_init__(self):
        self.payment = Card.model_validate(self.payment).model_dump()


class Custom(SimpleStateMachine):
    state_type = Any
    name = "till/1"
    codec = MsgspecCodec(Payment, int)
    cents = 0

    def apply(self, command):
        self.cents += command.payment["cents"]
        return self.cents

    def get_state(self):
        return self.cents

    def set_state(self, state):
        self.cents = state


def request_for(machine, payment):
    """Return the path and the body."""
    if machine is Custom:
        return "/v1/write", {"command": {"signature": "AA==", "payment": {"kind": "card", **payment}}}
    return "/v1/commands/pay", {"payment": {"kind": "card", **payment}}
