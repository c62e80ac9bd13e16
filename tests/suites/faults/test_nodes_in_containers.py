"""Nodes in containers, started as ``docs/Containerfile`` and ``docs/kubernetes.yaml`` say."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from redis_storage.redis_servers import BINARIES, NO_SERVER
from suites.faults.containers import USER, Container, why_not
from suites.faults.namespaces import HUB, Namespaces
from suites.faults.unattended import settings_of_the_manifest

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

DOCS = Path(__file__).parents[3] / "docs"
PODS = ["raftkit-0", "raftkit-1", "raftkit-2"]
ADDED = "raftkit-3"
PROBE = """
import ssl, sys, urllib.error, urllib.request
try:
    print(urllib.request.urlopen(sys.argv[1], timeout=2, context=ssl._create_unverified_context()).status)
except urllib.error.HTTPError as error:
    print(error.code)
except OSError:
    print(0)
"""


class Machines:
    """Containers on one network, and helpers that act on them from outside."""

    def __init__(self, network: Namespaces, folder: Path) -> None:
        self.network = network
        self.folder = folder
        self.secrets = folder / "secrets"
        self.secrets.mkdir()
        self.hosts = folder / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        self.nodes = {name: Container(network, name, folder, hosts=self.hosts) for name in network.names}

    def raftkit(self, *arguments: str, at: str = HUB) -> subprocess.CompletedProcess[str]:
        names = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts; exec "$@"', str(self.hosts)]
        command = [
            *self.network.inside(at),
            *names,
            sys.executable,
            "-m",
            "raftkit_cli",
            "--timeout",
            "10s",
            *arguments,
        ]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)

    def probe(self, name: str, path: str) -> int:
        """Send a health probe as a kubelet does: by IP address, without checking the certificate."""
        address = self.network.addresses(name)[0]
        url = f"https://[{address}]:7401{path}" if ":" in address else f"https://{address}:7401{path}"
        command = [*self.network.inside(), sys.executable, "-c", PROBE, url]
        return int(subprocess.run(command, capture_output=True, text=True, check=True).stdout)

    def eventually(self, look: Callable[[], bool], seconds: float = 60) -> None:
        end = time.monotonic() + seconds
        while not look():
            assert time.monotonic() < end, self.log()
            time.sleep(0.2)

    def log(self) -> str:
        return "\n".join(node.log.read_text() for node in self.nodes.values() if node.log.exists())


@pytest.fixture
def machines(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machines]:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with Namespaces(request.param, drops=False) as network, ExitStack() as running:
        made = Machines(network, tmp_path)
        for name, node in made.nodes.items():
            lacking = subprocess.run(["ip", "-n", network.inside(name)[-1], "address", "del", "::1/128", "dev", "lo"])
            assert lacking.returncode in (0, 2), "2: there was none"
            running.enter_context(node)
        yield made


@pytest.fixture
def redis(machines: Machines) -> Iterator[str]:
    """A Redis server on the containers' network."""
    if not BINARIES:
        pytest.skip(NO_SERVER)
    folder = machines.folder / "redis"
    folder.mkdir()
    settings = ["--protected-mode", "no", "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    command = [*machines.network.inside(), str(next(iter(BINARIES.values()))), "--dir", str(folder), *settings]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        yield f"redis://{machines.network.hub}:6379"
    finally:
        server.terminate()
        server.wait()


def _keeps_its_data(machines: Machines, *storage: str) -> None:
    command = json.loads((DOCS / "Containerfile").read_text().partition("CMD ")[2])
    node, client = machines.nodes["n1"], ["-e", "http://localhost:7401"]

    def serves() -> bool:
        return machines.raftkit(*client, "health", "--node", at="n1").returncode == 0

    for run, kill in enumerate([True, True, False]):
        node.start(*command, *storage)
        machines.eventually(serves)
        if run:
            assert machines.raftkit(*client, "kv", "get", "a", at="n1").stdout == f"run {run - 1}"
        assert machines.raftkit(*client, "kv", "put", "a", f"run {run}", at="n1").returncode == 0
        status = node.stop(kill=kill)
        assert kill or status == 0, machines.log()


@pytest.mark.parametrize("machines", [["n1"]], indirect=True, ids=["n1"])
def test_a_new_container_resumes_on_the_volume_of_a_killed_one(machines: Machines) -> None:
    _keeps_its_data(machines)


@pytest.mark.parametrize("machines", [["n1"]], indirect=True, ids=["n1"])
def test_a_killed_container_leaves_no_redis_store_locked(machines: Machines, redis: str) -> None:
    _keeps_its_data(machines, f"--storage={redis}")


def _pod_arguments(name: str) -> list[str]:
    """Return the manifest's ``args`` as Kubernetes passes them to pod ``name``."""
    block = re.search(r"\n( +)args:\n((?:\1  - .*\n)+)", (DOCS / "kubernetes.yaml").read_text())
    assert block is not None
    lines = block[2].replace("$(POD)", name).replace("$(NAMESPACE)", "default").splitlines()
    return [line.strip().removeprefix("- ") for line in lines]


@pytest.mark.parametrize("machines", [[*PODS, ADDED]], indirect=True, ids=["three pods and one more"])
@pytest.mark.parametrize("families", [(4,), (6,), (6, 4)], ids=str)
def test_a_stateful_set_starts_serves_and_is_updated_pod_by_pod(machines: Machines, families) -> None:
    machines.network.use_families(*families)
    names = {name: f"{name}.raftkit.default.svc" for name in (*PODS, ADDED)}
    (machines.secrets / "cluster.secret").write_text(os.urandom(32).hex())
    made = machines.raftkit("token", "new", "app", "--role", "write", "--tokens", "secrets/tokens")
    assert made.returncode == 0, made.stderr
    for file in machines.secrets.iterdir():  # set group and mode as Kubernetes does for fsGroup and defaultMode
        os.chown(file, 0, USER)
        file.chmod(0o440)

    settings = machines.secrets.with_name("pod.toml")
    settings.write_text(settings_of_the_manifest())
    running: set[str] = set()

    def start(name: str) -> None:
        """Start a pod. Its DNS name resolves only while it runs."""
        running.add(name)
        known = [
            f"{address} {host}\n"
            for each in sorted(running)
            for address in machines.network.addresses(each)
            for host in (names[each], "raftkit")
        ]
        machines.hosts.write_text("127.0.0.1 localhost\n" + "".join(known))
        files = {"/secrets": machines.secrets, "/settings/raftkit.toml": settings}
        machines.nodes[name].start(*_pod_arguments(name), host=name, files=files)

    def until_ready(name: str) -> None:
        machines.eventually(lambda: machines.probe(name, "/readyz") == 200)

    def client(*arguments: str) -> str:
        login = ["--secret-file", "secrets/cluster.secret"]
        done = machines.raftkit("-e", f"https://{names[PODS[0]]}:7401", *login, *arguments)
        assert done.returncode == 0, done.stderr + machines.log()
        return done.stdout

    start(PODS[0])
    machines.eventually(lambda: machines.probe(PODS[0], "/livez") == 200)
    assert machines.probe(PODS[0], "/readyz") == 503, "why podManagementPolicy must be Parallel"
    for name in PODS[1:]:
        start(name)
    client("cluster", "init", "--discover", "https://raftkit:7401", "--expect", "3")
    for name in PODS:
        until_ready(name)
    for number, name in enumerate(reversed(PODS)):
        client("kv", "put", f"k{number}", "v")
        assert machines.nodes[name].stop() == 0, machines.log()
        if 4 in families:
            machines.network.move(name)  # a new pod has a new address
        start(name)
        until_ready(name)
    assert client("kv", "list", "--keys-only").split() == ["k0", "k1", "k2"]
    client("health")

    start(ADDED)
    until_ready(ADDED)
    assert f"{ADDED} learner" in " ".join(client("member", "list").split())
