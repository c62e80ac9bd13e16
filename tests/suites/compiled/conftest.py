"""Builds a wheel with a compiled engine and installs it in its own environment. Skips if it cannot be built."""

from __future__ import annotations

import shutil
import sys
import sysconfig
import zipfile
from importlib.metadata import version
from pathlib import Path

import clean_commands
import pytest

ROOT = Path(__file__).resolve().parents[3]
STEP_S = 300
SAME_AS_HERE = ("msgspec", "pluggy", "pytest", "pytest-timeout", "pytest-xdist", "hypothesis", "pydantic")


def why_not() -> str | None:
    """Return why this machine cannot compile the engine, or None if it can."""
    if sys.implementation.name != "cpython" or sys.platform == "win32":
        return "needs CPython and a Unix: the wheel for others is the pure one"
    if shutil.which("uv") is None:
        return "needs uv on PATH: see CONTRIBUTING.md"
    compiler = str(sysconfig.get_config_var("CC") or "cc").split()[0]
    if shutil.which(compiler) is None:
        return f"needs the C compiler {compiler}: apt-get install gcc"
    if not Path(sysconfig.get_path("include"), "Python.h").is_file():
        return "needs the headers of this Python: apt-get install python3-dev"
    return None


def run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> str:
    """Run a command. Raises: AssertionError with its output if it fails."""
    return clean_commands.run(*command, cwd=cwd, seconds=STEP_S, **variables)


class Wheel:
    """A wheel of raftkit-core."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with zipfile.ZipFile(path) as archive:
            self.files = set(archive.namelist())
            name = next(name for name in self.files if name.endswith(".dist-info/METADATA"))
            self.metadata = archive.read(name)

    @property
    def tags(self) -> str:
        return self.path.stem.split("-", 2)[2]

    @property
    def native(self) -> set[str]:
        """Names of the wheel's native modules, without the Python and platform tags."""
        return {name.split(".")[0] for name in self.files if name.endswith((".so", ".pyd"))}


def build(folder: Path, **variables: str) -> Wheel:
    run("uv", "build", "-q", "--no-sources", "--package", "raftkit-core", "-o", folder, **variables)
    (path,) = folder.glob("*.whl")
    return Wheel(path)


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    return tmp_path_factory.mktemp("native")


@pytest.fixture(scope="session")
def pure_wheel(folder: Path) -> Wheel:
    return build(folder / "pure")


@pytest.fixture(scope="session")
def native_wheel(folder: Path) -> Wheel:
    return build(folder / "native", RAFTKIT_COMPILE="1")


@pytest.fixture(scope="session")
def native_python(folder: Path, native_wheel: Wheel) -> Path:
    """Create an environment with the compiled wheel and the same test tools as this one. Return its Python."""
    place = folder / "environment"
    python = place / "bin" / "python"
    run("uv", "venv", "-q", "--python", sys.executable, place)
    tools = [f"{name}=={version(name)}" for name in SAME_AS_HERE]
    run("uv", "pip", "install", "-q", "--python", python, native_wheel.path, *tools)
    run("uv", "pip", "install", "-q", "--python", python, "--no-deps", ROOT / "raftkit-cli")  # for tests/conftest.py
    return python
