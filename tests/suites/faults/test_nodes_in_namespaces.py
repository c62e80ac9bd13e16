"""Real nodes in network namespaces whose packets are dropped silently, without a connection reset.

The clients are ``raftkit check linearizable``, as anybody would run it, in the namespace of the bridge.
"""

import json
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from suites.faults.namespaces import Namespaces
from suites.faults.trials import TrialCluster

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]

NODES = ["n1", "n2", "n3"]
DURATION_S = 14


@pytest.fixture
def cluster(network: Namespaces, tmp_path: Path) -> Iterator[TrialCluster]:
    listen = {name: f"http://{network.address(name)}:7401" for name in NODES}
    with TrialCluster(tmp_path, listen=listen, prefix=network.inside) as made:
        made.start()
        yield made


def partitions(network: Namespaces, chance: random.Random) -> None:
    victim = chance.choice(NODES)
    network.isolate(victim)
    time.sleep(2.2)


def one_way(network: Namespaces, chance: random.Random) -> None:
    victim, *others = chance.sample(NODES, 3)
    for other in others:
        network.drop(*chance.choice([(victim, other), (other, victim)]))
    time.sleep(2.2)


def partial(network: Namespaces, chance: random.Random) -> None:
    """Partial partition: two nodes cannot reach each other, but both reach the third."""
    one, other, _ = chance.sample(NODES, 3)
    network.drop(one, other)
    network.drop(other, one)
    time.sleep(2.2)


def loss(network: Namespaces, chance: random.Random) -> None:
    for name in NODES:
        network.lose(name, chance.choice([5, 20]))
    time.sleep(2.2)


def large_ones_vanish(network: Namespaces, chance: random.Random) -> None:
    network.swallow_large(chance.choice(NODES))
    time.sleep(2.2)


@pytest.mark.claim("threat-N12", "threat-N17")
@pytest.mark.parametrize(
    ("breaking", "seed", "seconds"),
    [
        pytest.param(partitions, 61, DURATION_S, id="partitions"),
        pytest.param(one_way, 62, DURATION_S, id="one way"),
        pytest.param(partial, 63, DURATION_S, id="partial"),
        pytest.param(loss, 64, DURATION_S, id="loss"),
        pytest.param(large_ones_vanish, 65, DURATION_S, id="large ones vanish"),
        pytest.param(partitions, 66, 5, id="one partition"),
    ],
)
def test_dropped_packets_cause_no_lost_write_and_no_stale_read(
    breaking: Callable[[Namespaces, random.Random], None],
    seed: int,
    seconds: int,
    network: Namespaces,
    cluster: TrialCluster,
    tmp_path: Path,
) -> None:
    chance = random.Random(seed)
    command = [*network.inside(), sys.executable, "-m", "raftkit_cli", "--json", "-e", ",".join(cluster.addresses)]
    _until_healthy(command)
    history = tmp_path / "history.jsonl"
    check = [*command, "check", "linearizable", "--duration", f"{seconds}s", "--seed", str(seed)]
    check += ["--timeout", "2s", "--save", str(history)]
    with subprocess.Popen(check, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as recording:
        try:
            until = time.monotonic() + seconds - 4
            while time.monotonic() < until:
                time.sleep(chance.uniform(0.4, 1.0))
                breaking(network, chance)
                network.heal()
                cluster.check_alive()
            output, errors = recording.communicate(timeout=90)
        finally:
            network.heal()
            recording.kill()
    document: dict[str, Any] = json.loads(output)
    assert recording.returncode == 0, (document, errors[-2000:])
    print(document["data"]["outcomes"])
    assert document["data"]["verdict"] == "linearizable"
    assert document["data"]["outcomes"]["ok"] > 7 * seconds
    assert _until_healthy(command)["quorum"]


def _until_healthy(command: list[str]) -> dict[str, Any]:
    """Wait until every node is up and follows the same leader."""
    deadline = time.monotonic() + 60
    while True:
        done = subprocess.run([*command, "status"], capture_output=True, text=True, timeout=30, check=False)
        document: dict[str, Any] = json.loads(done.stdout) if done.stdout else {"data": {}, "ok": False}
        if document["ok"] and document["data"]["state"] == "healthy":
            data: dict[str, Any] = document["data"]
            return data
        assert time.monotonic() < deadline, done.stdout + done.stderr
        time.sleep(0.3)
