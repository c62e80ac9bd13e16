"""A failure of the kit says what was expected and where, and a skip says whether something was left unshown."""

import asyncio

import pytest

from raftkit_core.network.memory import MemoryNetwork, MemoryNetworkFactory
from raftkit_core.testing import NetworkConformance
from raftkit_core.testing.run_kit import run_kit


@pytest.mark.virtual_time
class Memory(NetworkConformance):
    def factory(self, node_id, peer=None):
        return MemoryNetworkFactory("explains", node_id)


def results_of(kit, case):
    return run_kit(kit, only=lambda name: case in name)


async def hang(*_):
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("method", "case", "line", "expected"),
    [
        ("install_snapshot", "t6_a_snapshot_without", "install_snapshot(", "20 s: a snapshot without progress fails"),
        ("install_snapshot", "t5_closing_ends", "await until(", "20 s: what was sent reaches the peer's handler"),
        ("heartbeat", "t7_serving_can_begin", "await retry(", "20 s: the transport connects"),
        ("hello", "t1_hello_says", "p.net.hello(", "60 s: the case ends"),
    ],
)
def test_a_call_that_hangs_is_reported_with_its_clause_its_line_and_what_was_expected(
    method, case, line, expected, monkeypatch
):
    monkeypatch.setattr(MemoryNetwork, method, hang)
    [result] = results_of(Memory, case)
    assert (result.outcome, result.clause[:2]) == ("failed", case[:2].upper())
    assert line in result.text
    assert f"expected within {expected}" in result.text


@pytest.mark.parametrize("error", [TimeoutError, asyncio.CancelledError])
def test_an_error_without_a_message_is_explained_by_the_name_of_the_case(error, monkeypatch):
    async def fail(*_):
        raise error

    monkeypatch.setattr(MemoryNetwork, "hello", fail)
    [result] = results_of(Memory, "t1_hello_says")
    assert result.text.endswith(f"p.net.hello(LONG): {error.__name__}: expected: hello says who is there")
