"""A failure of the kit says what was expected and where, and a skip says whether something was left unshown."""

import asyncio
import socket
from contextlib import ExitStack

import pytest

from raftkit_core.errors import ConfigError
from raftkit_core.network.memory import MemoryNetwork, MemoryNetworkFactory
from raftkit_core.testing import NetworkConformance
from raftkit_core.testing.conformance import network_connections
from raftkit_core.testing.conformance.kit import not_shown_report
from raftkit_core.testing.run_kit import run_kit


@pytest.mark.virtual_time
class Memory(NetworkConformance):
    def factory(self, node_id, peer=None):
        return MemoryNetworkFactory("explains", node_id)


def results_of(kit, case):
    return run_kit(kit, only=lambda name: case in name)


async def hang(*_):
    await asyncio.Event().wait()


@pytest.mark.slow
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


class WithoutIpv6(NetworkConformance):
    url = "http://127.0.0.1:0"

    def factory(self, node_id, peer=None):
        if peer is not None:
            raise ConfigError(f"cannot listen on {peer}")
        return super().factory(node_id)


def report_of(results):
    """pytest strips the end of a reason."""
    return not_shown_report((result.name, result.text.rstrip()) for result in results)


def test_a_transport_without_ipv6_fails_on_a_computer_with_it(monkeypatch):
    monkeypatch.setattr(socket, "create_server", lambda *_, **__: ExitStack())
    [result] = results_of(WithoutIpv6, "ipv6")
    assert result.outcome == "failed"
    assert "cannot listen on http://[::1]:0" in result.text


def test_ipv6_is_not_shown_on_a_computer_without_it(monkeypatch):
    def refuse(*_, **__):
        raise OSError("Cannot assign requested address")

    monkeypatch.setattr(socket, "create_server", refuse)
    assert report_of(results_of(WithoutIpv6, "ipv6")) == [
        "not shown: that IPv6 works, because this computer does not have the address ::1 (T1)"
    ]


def test_ipv6_does_not_apply_to_addresses_without_a_host():
    [result] = results_of(Memory, "ipv6")
    assert (result.outcome, result.is_not_shown) == ("skipped", False)


def test_a_crowd_of_strangers_is_not_shown_without_enough_file_descriptors(monkeypatch):
    monkeypatch.setattr(network_connections, "_may_open_files", lambda: False)
    assert report_of(results_of(Memory, "strangers_who_stay")) == [
        "not shown: what a crowd of strangers does, because it needs ulimit -n 1800 (T7)"
    ]
