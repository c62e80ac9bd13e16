"""The leader decodes a short call in fewer steps than a long one, and with the same result."""

import msgspec
import pytest
from tills import running

from raftkit_core import Replicated, command
from raftkit_core.errors import BadCommand
from raftkit_core.replicated.running import codec

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Counter(Replicated, name="counter/1", run_on="leader"):
    total: int = 0

    @command
    def add(self, amount: int, times: int = 1) -> None:
        self.total += amount * times


@pytest.mark.parametrize(
    ("call", "is_valid"),
    [
        ({"type": "add", "amount": 2, "times": 3}, True),
        ({"type": "add", "times": 3, "amount": 2}, True),
        ({"type": "add", "amount": 2}, True),
        ({"type": "add", "amount": 2, "times": 3, "typo": 1}, False),
        ({"type": "add", "amount": "2", "times": 3}, False),
        ({"type": "add"}, False),
        ({"type": "take"}, False),
        ([], False),
    ],
)
async def test_both_ways_give_the_same_call_or_the_same_refusal(call, is_valid, monkeypatch):
    def decoded():
        try:
            return True, leader.machine.codec.decode_command(msgspec.msgpack.encode(call))
        except BadCommand as error:
            return False, str(error)

    async with running(machine=Counter) as (_, leader):
        assert not leader.machine.has_slow_calls
        short = decoded()
        monkeypatch.setattr(codec, "_SHORT_BYTES", 0)
        assert short == decoded()
        assert short[0] == is_valid
