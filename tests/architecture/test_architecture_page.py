"""ARCHITECTURE.md tells the truth: its functions exist, and its layers are those that are checked."""

from __future__ import annotations

import ast
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "raftkit-core" / "src" / "raftkit_core"
FUNCTION = re.compile(r"`([\w/]+\.py):([\w.]+)`")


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


def test_every_function_named_on_the_page_exists() -> None:
    named = FUNCTION.findall((ROOT / "ARCHITECTURE.md").read_text())
    assert len(named) > 40
    missing = [
        f"{file} · {name}"
        for file, name in named
        if not (PACKAGE / file).exists() or name not in definitions(PACKAGE / file)
    ]
    assert not missing


def test_the_layers_are_those_that_the_linter_checks() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract["name"] == "core layers"]
    assert " → ".join(layers) in " ".join((ROOT / "ARCHITECTURE.md").read_text().split())
