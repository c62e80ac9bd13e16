"""ARCHITECTURE.md tells the truth: its paths and functions exist, and its layers are those that are checked."""

from __future__ import annotations

import ast
import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = {path.name: path for path in ROOT.glob("raftkit-*/src/raftkit_*") if path.name.isidentifier()}
PATH = re.compile(r"`(\w+/[\w/]*(?:\.py|\.md|/)|\w+/)`")
FUNCTION = re.compile(r"`([\w/]+\.py):([\w.]+)`")


def located(name: str) -> Path:
    """A path on the page is below the core, unless it begins with another package or a folder of the repository."""
    first = name.partition("/")[0]
    if first in ("tests", "docs"):
        return ROOT / name
    return PACKAGES[first].parent / name if first in PACKAGES else PACKAGES["raftkit_core"] / name


def definitions(path: Path) -> set[str]:
    found: set[str] = set()

    def walk(node: ast.AST, prefix: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                found.add(prefix + child.name)
            if isinstance(child, ast.ClassDef):
                walk(child, f"{prefix}{child.name}.")

    walk(ast.parse(path.read_text()), "")
    return found


@pytest.mark.slow
def test_every_function_named_on_the_page_exists() -> None:
    named = FUNCTION.findall((ROOT / "ARCHITECTURE.md").read_text())
    assert len(named) > 40
    missing = [
        f"{file} · {name}"
        for file, name in named
        if not located(file).exists() or name not in definitions(located(file))
    ]
    assert not missing


def test_every_path_exists_and_the_code_map_has_every_folder() -> None:
    named = {located(name) for name in PATH.findall((ROOT / "ARCHITECTURE.md").read_text())}
    assert {path for path in named if not path.exists()} == set()
    assert {file.parent for package in PACKAGES.values() for file in package.glob("*/__init__.py")} - named == set()


def test_the_layers_are_those_that_the_linter_checks() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract["name"] == "core layers"]
    assert " → ".join(layers) in " ".join((ROOT / "ARCHITECTURE.md").read_text().split())


def test_the_picture_of_a_class_has_the_layers_that_the_linter_checks() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract["name"] == "layers of replicated classes"]
    picture = (ROOT / "ARCHITECTURE.md").read_text().partition("### The layers of a replicated")[2].split("```")[1]
    assert re.findall(r"^ (\w+)", picture, re.MULTILINE) == [layer.split()[0] for layer in layers]
