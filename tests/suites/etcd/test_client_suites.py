"""The test suites of tooz and etcd3gw, unchanged, give the same results on three nodes as on etcd."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkit_core.admin.tokens import new_token
from suites.etcd.etcd_programs import etcdctl_binary
from suites.etcd.etcd_servers import gateways, real_etcd

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(1200)]

TOOZ = ("tooz.tests.test_coordination", "-k", "not bad_host")  # that test dials a port that is not ours
ETCD3GW = ("etcd3gw.tests.test_etcd3gw",)


@pytest.fixture(params=["raftkit", "etcd"])
def port(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[int]:
    if request.param == "etcd":
        with real_etcd(tmp_path) as port:
            yield port
    else:
        with gateways(tmp_path / "nodes") as nodes:
            yield nodes.follower().port


def run_suite(clients: Path, folder: Path, port: int, *selection: str, **environment: str) -> str:
    """Run a suite against ``port``, and return its counts, such as "3 passed, 1 skipped"."""
    environment |= {
        "PATH": os.environ["PATH"],
        "TOOZ_TEST_URL": f"etcd3+http://127.0.0.1:{port}",
        "TOOZ_TEST_HTTP_URL": f"http://127.0.0.1:{port}",
        "TOOZ_TEST_ETCD_PORT": str(port),
    }
    command = [clients / "pytest", "-q", "-p", "no:cacheprovider", "--pyargs", *selection]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    return ", ".join(re.findall(r"\d+ (?:passed|skipped)", done.stdout.splitlines()[-1]))


def test_tooz_passes_its_suite(clients: Path, port: int, tmp_path: Path) -> None:
    assert run_suite(clients, tmp_path, port, *TOOZ) == "65 passed, 17 skipped"


def test_etcd3gw_passes_its_suite(clients: Path, port: int, tmp_path: Path) -> None:
    assert run_suite(clients, tmp_path, port, *ETCD3GW) == "23 passed"


def test_tooz_takes_its_token_from_netrc(clients: Path, tmp_path: Path) -> None:
    token = new_token(tmp_path / "tokens", "tooz", "write")
    (tmp_path / "netrc").write_text(f"machine 127.0.0.1 login tooz password {token}\n")
    selection = (TOOZ[0], "-k", "test_get_lock_context or test_join_group")
    with gateways(tmp_path / "nodes", flags=["--insecure", "--tokens", str(tmp_path / "tokens")]) as nodes:
        assert "passed" in run_suite(clients, tmp_path, nodes.ports[0], *selection, NETRC=str(tmp_path / "netrc"))
        with pytest.raises(AssertionError, match="Unauthorized"):
            run_suite(clients, tmp_path, nodes.ports[0], *selection, "-x")


def test_etcdctl_is_told_that_grpc_is_not_supported(tmp_path: Path) -> None:
    with gateways(tmp_path / "nodes") as nodes:
        command = [etcdctl_binary(), "--endpoints", f"127.0.0.1:{nodes.ports[0]}", "--command-timeout=60s", "get", "a"]
        done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=120)
    assert "code = Unimplemented desc = raftkit does not support gRPC" in done.stderr
