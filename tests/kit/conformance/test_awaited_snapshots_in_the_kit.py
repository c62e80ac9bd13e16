"""The kit takes an ``async def snapshot``, and checks the moment of its state."""

import asyncio

import pytest

from kit.conformance.test_state_machines import Bank, Transfer
from raftkit_core.testing import StateMachineConformance
from raftkit_core.testing.run_kit import run_kit

pytestmark = pytest.mark.slow


class Awaits(Bank):
    async def snapshot(self):
        await asyncio.sleep(0)
        return super().snapshot()

    def digest(self):
        return repr(sorted(self.accounts.items())).encode().hex()

    digest_in_steps = digest


class ReadsLater(Awaits):
    async def snapshot(self):
        async def chunks():
            async for chunk in Bank.snapshot(self):
                yield chunk

        return chunks()


def outcomes(machine, only):
    hooks = {
        "opener": lambda self: machine,
        "commands": lambda self, count: [Transfer(f"a{each % 7}", f"a{each % 41}", 1) for each in range(count)],
    }
    results = run_kit(type("Kit", (StateMachineConformance,), hooks), only=lambda name: name.startswith(only))
    return {result.outcome for result in results} - {"skipped"}


@pytest.mark.thorough
def test_a_coroutine_passes():
    assert outcomes(Awaits, ("test_m3", "test_m4_a_view")) == {"passed"}


def test_a_snapshot_that_shows_what_was_applied_after_the_coroutine_has_returned_fails():
    assert outcomes(ReadsLater, "test_m3_a_snapshot_is_of_the_moment") == {"failed"}
