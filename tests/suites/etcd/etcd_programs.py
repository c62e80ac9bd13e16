"""Installs the programs of this suite by their package names: servers from Debian, and clients from PyPI."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

INSTALL_SECONDS = 600
SYSTEM_PYTHON = Path("/usr/bin/python3")


def etcd_binary() -> Path:
    return _from_debian("etcd-server", lambda: shutil.which("etcd"))


def etcdctl_binary() -> Path:
    return _from_debian("etcd-client", lambda: shutil.which("etcdctl"))


def postgres_folder() -> Path:
    """The folder with the programs of PostgreSQL."""
    found = _from_debian("postgresql", lambda: max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None))
    return found.parent


def _from_debian(package: str, find: Callable[[], str | Path | None]) -> Path:
    """Return the program that ``find`` finds. If there is none, install ``package``, or skip the test without root."""
    if find() is None:
        if os.geteuid() != 0 or shutil.which("apt-get") is None:
            pytest.skip(f"needs Debian's package {package}")
        _run("apt-get", "update", "-qq")
        _run("apt-get", "install", "-qq", "--no-install-recommends", package, DEBIAN_FRONTEND="noninteractive")
    found = find()
    assert found is not None, f"the package {package} lacks the expected program"
    return Path(found)


def install_clients(folder: Path) -> Path:
    """Install ``requirements.txt`` into a new environment in ``folder``, and return the folder of its programs."""
    uv = os.environ.get("UV") or shutil.which("uv")
    if uv is None:
        pytest.skip("needs uv")
    # Patroni may run as the user nobody, who cannot read a Python in root's home folder.
    python = SYSTEM_PYTHON if SYSTEM_PYTHON.exists() else sys.executable
    requirements = Path(__file__).with_name("requirements.txt")
    _run(uv, "venv", "--quiet", "--no-project", "--python", python, folder, cwd=folder.parent)
    _run(uv, "pip", "install", "--quiet", "--python", folder, "-r", requirements, cwd=folder.parent)
    return folder / "bin"


def _run(*command: str | Path, cwd: Path | None = None, **environment: str) -> None:
    done = subprocess.run(
        command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, timeout=INSTALL_SECONDS
    )
    assert done.returncode == 0, done.stdout + done.stderr
