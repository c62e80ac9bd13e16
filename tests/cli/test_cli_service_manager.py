"""What a node tells systemd, received as systemd does: by a datagram socket named in ``NOTIFY_SOCKET``."""

import os
import socket
import sys
import tempfile
from collections.abc import Iterator

import pytest

from raftkit_cli.invocation.output import Output
from raftkit_cli.node.log import NodeLog
from raftkit_cli.node.service_manager import ServiceManager
from raftkit_core.types.metrics import RaftMetrics, ServerState

pytestmark = pytest.mark.skipif(not hasattr(socket, "AF_UNIX"), reason="systemd's sockets are Unix's")


@pytest.fixture
def manager(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    with (
        tempfile.TemporaryDirectory(prefix="rk-") as folder,  # a socket's path has at most 107 bytes
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening,
    ):
        listening.bind(f"{folder}/notify")
        listening.settimeout(5)
        monkeypatch.setenv("NOTIFY_SOCKET", f"{folder}/notify")
        yield listening


def test_a_node_says_when_it_is_ready_what_it_does_and_that_it_stops(manager: socket.socket) -> None:
    log = NodeLog("n1", Output())
    log.ready("http://127.0.0.1:7401", "demo")
    following = RaftMetrics(id="n1", state=ServerState.FOLLOWER, current_term=3, current_leader="n2")
    for _ in range(2):
        log.changed(following)
    log.changed(RaftMetrics(id="n1", state=ServerState.LEARNER, needs_rejoin="another store"))
    log.closing("SIGTERM")
    assert [manager.recv(4096).decode() for _ in range(4)] == [
        "READY=1",
        "STATUS=follower, term 3, leader n2",
        "STATUS=parked, needs to rejoin: another store",
        "STOPPING=1",
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: abstract sockets are Linux's")
def test_the_socket_may_be_an_abstract_one() -> None:
    name = f"raftkit-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind("\0" + name)
        listening.settimeout(5)
        ServiceManager("@" + name).ready()
        assert listening.recv(4096) == b"READY=1"


@pytest.mark.parametrize("address", [None, "", "vsock:2:1234", "/absent/notify"])
def test_without_a_manager_a_node_goes_on(address: str | None) -> None:
    ServiceManager(address).ready()
