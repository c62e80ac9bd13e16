"""The compiled engine is built from the same source as the interpreted one, and behaves the same.

Run with ``-m compiled -n 0``; without a C compiler all of it is skipped.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from raftkit_core import engine

from .conftest import ROOT, Wheel, run

pytestmark = [pytest.mark.compiled, pytest.mark.timeout(600)]

SOURCE = ROOT / "raftkit-core" / "src"
STRUCTS = {"raftkit_core/engine/commands", "raftkit_core/engine/inflight"}
"""Modules that only define msgspec Structs, which are native code already."""
NATIVE = {
    path.relative_to(SOURCE).with_suffix("").as_posix()
    for path in (SOURCE / "raftkit_core" / "engine").rglob("*.py")
    if path.stem != "__init__"
} - STRUCTS
ORDINARY = ("--part", "default", "--part", "slow")

WHERE = """
import importlib, json, sys
names = json.loads(sys.argv[1])
files = {name: importlib.import_module(name.replace("/", ".")).__file__ for name in names}
from raftkit_core.engine import COMPILED
print(json.dumps({"compiled": COMPILED, "files": files}))
"""

TRACES = """
import json
from selftest.engines.run import run_seed as on_engines
from selftest.engines.scenario import ENGINE_PROFILES
from selftest.nodes.run import run_seed as on_nodes
found = {f"{profile} {seed}": on_engines(seed, profile) for profile in ENGINE_PROFILES for seed in range(4)}
found |= {f"nodes {seed}": on_nodes(seed, seconds=3.0) for seed in range(2)}
print(json.dumps({name: [report.trace_hash, str(report.violation), report.steps] for name, report in found.items()}))
"""

MUTANT = """
from raftkit_core.errors import ConfigError
from selftest.mutants import applied
try:
    with applied("commit-minus-one"):
        pass
except ConfigError as error:
    print(error.hint)
"""


def test_the_default_wheel_is_pure_python(pure_wheel: Wheel) -> None:
    assert pure_wheel.tags == "py3-none-any"
    assert not pure_wheel.native


def test_the_compiled_wheel_has_the_same_files_plus_native_modules(pure_wheel: Wheel, native_wheel: Wheel) -> None:
    python = f"cp{sys.version_info.major}{sys.version_info.minor}"
    assert native_wheel.tags.startswith(f"{python}-{python}-")
    assert native_wheel.native == NATIVE | {"raftkit_core_engine__mypyc"}
    assert native_wheel.metadata == pure_wheel.metadata
    added = native_wheel.files - pure_wheel.files
    assert all(name.endswith((".so", ".pyd")) for name in added), added
    assert pure_wheel.files <= native_wheel.files


def test_every_typed_module_of_the_engine_runs_as_native_code(native_python: Path, tmp_path: Path) -> None:
    found = json.loads(run(native_python, "-c", WHERE, json.dumps(sorted(NATIVE | STRUCTS)), cwd=tmp_path))
    assert found["compiled"] is True
    files: dict[str, str] = found["files"]
    assert all("site-packages" in file for file in files.values())
    assert {name for name, file in files.items() if file.endswith((".so", ".pyd"))} == NATIVE
    assert not engine.COMPILED, "these tests compare it with the interpreted engine"


def test_the_engine_tests_pass_on_the_compiled_wheel(native_python: Path) -> None:
    words = ("-m", "pytest", "-q", "-n", "0", "-p", "no:cacheprovider", *ORDINARY)
    listed = run(sys.executable, *words, "--collect-only", "tests/core/engine")
    said = run(native_python, *words, "tests/core/engine").strip().splitlines()[-1]
    assert " passed" in said
    assert said.split()[0] == str(listed.count("::")), said


@pytest.mark.parametrize("suite", ["network", "state_machine", "runtime"])
def test_the_other_tests_pass_on_the_compiled_wheel(native_python: Path, suite: str) -> None:
    """Tests marked ``interpreted`` are left out, because they patch engine code and compiled code cannot be patched."""
    words = ("-m", "pytest", "-q", "-n", "2", "-p", "no:cacheprovider", "-m", "not interpreted", *ORDINARY)
    assert " passed" in run(native_python, *words, f"tests/core/{suite}")


def test_a_seed_gives_the_same_trace_compiled_and_interpreted(native_python: Path, tmp_path: Path) -> None:
    native = json.loads(run(native_python, "-c", TRACES, cwd=tmp_path))
    interpreted = json.loads(run(sys.executable, "-c", TRACES, cwd=tmp_path))
    assert native == interpreted
    assert all(violation == "None" for _, violation, _ in native.values())


def test_planting_a_bug_in_a_compiled_engine_is_an_error(native_python: Path, tmp_path: Path) -> None:
    assert "pure" in run(native_python, "-c", MUTANT, cwd=tmp_path)
