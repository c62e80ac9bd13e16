"""The manual's transport through a broker passes the kit, and runs real nodes."""

import asyncio
import os
import secrets
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from waiting import until

from raftkit_core.clock import SystemClock
from raftkit_core.errors import AddressInUse
from raftkit_core.testing import NetworkConformance
from raftkit_core.testing.ports import free_ports
from raftkit_core.testing.recording_service import RecordingService
from raftkit_core.types.adapter import AdapterContext
from raftkit_http import SyncClient
from suites.frameworks.example_shop import installed

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(180)]

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
PLUGIN = """
from nats_transport import NatsNetworkFactory
from raftkit_core import hookimpl

raftkit_api = 1

@hookimpl
def raftkit_register_network(registry):
    registry.add("nats", NatsNetworkFactory)
"""
RAFTKIT = [sys.executable, "-m", "raftkit_cli"]


@contextmanager
def running(*line, **options):
    with subprocess.Popen(line, stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield
        finally:
            process.kill()


def listens(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True


@pytest.fixture(scope="module")
def broker():
    pytest.importorskip("nats")
    (port,) = free_ports(1)
    with running(installed("nats-server"), "-a", "127.0.0.1", "-p", str(port), stderr=subprocess.DEVNULL):
        until(lambda: listens(port), "the broker")
        yield f"nats://127.0.0.1:{port}"


@pytest.fixture
def with_plugin(tmp_path):
    """The environment of a process that has the transport installed."""
    (tmp_path / "nats_plugin.py").write_text(PLUGIN)
    (info := tmp_path / "raftkit_nats-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: raftkit-nats\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[raftkit]\nnats = nats_plugin\n")
    return os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(EXAMPLES)])}


class TestNats(NetworkConformance):
    waived_hooks = ("url",)

    @pytest.fixture(autouse=True)
    def use_broker(self, broker, monkeypatch):
        monkeypatch.syspath_prepend(EXAMPLES)
        self.broker = broker

    def factory(self, node_id, peer=None):
        from nats_transport import NatsNetworkFactory

        return NatsNetworkFactory(f"{peer or 'nats://127.0.0.1:0'}?broker={self.broker}", self.context(node_id))


class TestNatsWithSecret(TestNats):
    with_secret = True


def test_the_demo_runs_only_with_insecure(broker, with_plugin, tmp_path):
    def demo(options):
        line = [*RAFTKIT, "demo", "--network", f"nats:?{options}broker={broker}"]
        return subprocess.run(line, env=with_plugin, cwd=tmp_path, capture_output=True, text=True, timeout=150)

    assert "could act as a peer" in demo("").stderr
    assert (done := demo("insecure=true&")).returncode == 0, done.stdout + done.stderr


def test_three_nodes_with_a_secret(broker, with_plugin, tmp_path):
    secret = secrets.token_hex()
    clients = {f"n{number}": f"https://127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    urls = {node: f"nats://{node}:1?client={client}" for node, client in clients.items()}
    members = ",".join(f"{node}={url}" for node, url in urls.items())
    with ExitStack() as nodes:
        for node, url in urls.items():
            line = "node", "run", "--id", node, "--data-dir", tmp_path / node, "--initial-cluster", members
            environment = with_plugin | {"RAFTKIT_SECRET": secret}
            nodes.enter_context(running(*RAFTKIT, *line, "--network", f"{url}&broker={broker}", env=environment))
        for client in clients.values():
            until(partial(listens, int(client.rpartition(":")[2])), client)
        with SyncClient(list(clients.values()), secret=secret, timeout=60) as client:
            client.kv_put("greeting", b"hello")
            assert client.kv_get("greeting").value == b"hello"


async def test_a_node_starts_beside_a_dead_broker_and_a_silent_subscriber_but_not_twice(broker, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    import nats
    from nats_transport import NatsNetworkFactory

    watcher = await nats.connect(broker)
    await watcher.subscribe(">")
    await watcher.flush()
    url = f"nats://n1:1?insecure=true&broker=nats://127.0.0.1:{free_ports(1)[0]},{broker}"
    first, second = (NatsNetworkFactory(url, AdapterContext("n1", clock=SystemClock())) for _ in range(2))
    try:
        await first.serve("default", RecordingService("n1"))
        with pytest.raises(AddressInUse):
            await second.serve("default", RecordingService("n1"))
    finally:
        await asyncio.gather(first.close(), second.close(), watcher.close())
