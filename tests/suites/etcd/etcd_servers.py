"""Servers of etcd's JSON API as processes on loopback: etcd itself, and three raftkit nodes."""

import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from waiting import until

from raftkit_cli.cluster.layout import ClusterFolder, LocalCluster, LocalNode
from raftkit_core.testing.ports import free_ports
from suites.etcd.etcd_programs import etcd_binary

_direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(port: int, path: str, body: Any = None, token: str | None = None) -> Any:
    """GET ``path``, or POST ``body`` to it, and return the JSON response. Raises: OSError, also for an error status."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, {"Authorization": token} if token else {})
    try:
        with _direct.open(request, timeout=10) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        error.close()
        raise


@contextmanager
def real_etcd(folder: Path) -> Iterator[int]:
    """Run an empty etcd, and yield its port for clients."""
    port, peer_port = free_ports(2)
    url, peer_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
    command = [
        etcd_binary(),
        *("--data-dir", folder / "data", "--unsafe-no-fsync"),
        *("--listen-client-urls", url, "--advertise-client-urls", url),
        *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
        *("--initial-cluster", f"default={peer_url}"),
    ]
    with (folder / "etcd.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            until(lambda: fetch(port, "/health"), "etcd serves", ignoring=OSError)
            yield port
        finally:
            process.kill()


class Gateways(ClusterFolder):
    """Three nodes as ``raftkit local up --etcd-api`` starts them, with ``flags`` added."""

    def __init__(self, folder: Path, machine: str, flags: Sequence[str]) -> None:
        self.ports = free_ports(3)
        self._flags = flags
        cluster = LocalCluster.plan(
            cluster="etcd", count=3, ports=self.ports, storage="segments:log", network="http", state_machine=machine
        )
        cluster.etcd_api = True
        super().__init__(folder, cluster)

    def arguments(self, node: LocalNode) -> list[str]:
        return [*super().arguments(node), *self._flags]

    def start_missing(self) -> None:
        for node in self.cluster.nodes:
            if self.state(node) == "gone":
                self.start(node, tied=True)
        for port in self.ports:
            until(lambda port=port: fetch(port, "/health"), f"the node on port {port} serves", ignoring=OSError)

    def leader(self, token: str | None = None) -> LocalNode:
        def find() -> LocalNode | None:
            for node in self.cluster.nodes:
                if self.state(node) == "running":
                    status = fetch(node.port, "/v3/maintenance/status", {}, token)
                    if status.get("leader") == status["header"]["member_id"]:
                        return node
            return None

        return until(find, "a node leads", ignoring=OSError)

    def follower(self) -> LocalNode:
        leader = self.leader()
        return next(node for node in self.cluster.nodes if node is not leader)


@contextmanager
def gateways(folder: Path, machine: str = "kv", flags: Sequence[str] = ()) -> Iterator[Gateways]:
    nodes = Gateways(folder, machine, flags)
    try:
        nodes.start_missing()
        yield nodes
    finally:
        nodes.kill_all()
