"""The leader accepts arguments in any order, and refuses those that do not fit."""

from contextlib import nullcontext

import msgspec
import pytest
from tills import running

from raftkit_core import Replicated, command
from raftkit_core.errors import BadCommand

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
@pytest.mark.thorough(keep_one_in=2)
async def test_a_call_is_decoded_or_refused(call, is_valid):
    async with running(machine=Counter) as (_, leader):
        with nullcontext() if is_valid else pytest.raises(BadCommand):
            assert leader.machine.codec.decode_command(msgspec.msgpack.encode(call)).amount == 2
