"""ARCHITECTURE.md tells the truth: its paths and functions exist.

The page leaves most flows to the docstrings of folders and modules, so their references are checked too.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = {path.name: path for path in ROOT.glob("raftkit-*/src/raftkit_*") if path.name.isidentifier()}
PATH = re.compile(r"`(\w+/[\w/]*(?:\.py|\.md|/)|\w+/)`")
FUNCTION = re.compile(r"`([\w/]+\.py):([\w.]+)`")
SOURCE_FILE = re.compile(r"`(\w+/[\w/]+\.py)`")
MODULE_DOCSTRING = re.compile(r'r?"""(.*?)"""', re.DOTALL)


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


def located_from(module: Path, name: str) -> Path:
    """A path in a docstring may also be below the module's own folder or package."""
    package = next(path for path in PACKAGES.values() if module.is_relative_to(path))
    return next((path for path in (module.parent / name, package / name) if path.exists()), located(name))


@pytest.mark.slow
def test_every_function_named_on_the_page_exists() -> None:
    named = FUNCTION.findall((ROOT / "ARCHITECTURE.md").read_text())
    assert named
    missing = [
        f"{file} · {name}"
        for file, name in named
        if not located(file).exists() or name not in definitions(located(file))
    ]
    assert not missing


@pytest.mark.slow
def test_every_function_and_path_named_in_a_modules_docstring_exists() -> None:
    modules = [module for package in PACKAGES.values() for module in package.rglob("*.py")]
    docstrings = {module: found[1] for module in modules if (found := MODULE_DOCSTRING.match(module.read_text()))}
    paths = [located_from(module, name) for module, text in docstrings.items() for name in SOURCE_FILE.findall(text)]
    functions = [
        (located_from(module, file), name)
        for module, text in docstrings.items()
        for file, name in FUNCTION.findall(text)
    ]
    assert paths
    assert functions
    assert [path for path in paths if not path.exists()] == []
    assert [(path, name) for path, name in functions if not path.exists() or name not in definitions(path)] == []


def test_every_path_exists_and_the_code_map_has_every_folder() -> None:
    named = {located(name) for name in PATH.findall((ROOT / "ARCHITECTURE.md").read_text())}
    assert {path for path in named if not path.exists()} == set()
    assert {file.parent for package in PACKAGES.values() for file in package.glob("*/__init__.py")} - named == set()
