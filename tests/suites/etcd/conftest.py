"""The etcd gateway, judged by etcd itself and by programs that were written for etcd."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from suites.etcd.etcd_programs import install_clients


@pytest.fixture(scope="session")
def clients() -> Iterator[Path]:
    """The folder with the programs of an environment that has tooz, etcd3gw and Patroni. Every user can read it."""
    with tempfile.TemporaryDirectory(prefix="raftkit-etcd-clients-") as name:
        Path(name).chmod(0o755)
        yield install_clients(Path(name) / "environment")
