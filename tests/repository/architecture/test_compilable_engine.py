"""What the engine must avoid, so that it behaves the same as native code. ``suites/compiled`` compares the two."""

import ast
from pathlib import Path

import pytest

from raftkit_core import engine

ENGINE = Path(engine.__file__).parent


@pytest.mark.parametrize("name", sorted(path.relative_to(ENGINE).as_posix() for path in ENGINE.rglob("*.py")))
def test_the_engine_avoids_constructs_that_mypyc_compiles_differently(name: str) -> None:
    """Under mypyc, an await or yield within ``try`` may re-raise an exception handled outside, and causes are lost."""
    for node in ast.walk(ast.parse((ENGINE / name).read_text(encoding="utf-8"))):
        assert not isinstance(node, ast.AsyncFunctionDef | ast.Yield | ast.YieldFrom), node.lineno
        if isinstance(node, ast.Raise) and node.cause is not None:
            assert isinstance(node.cause, ast.Constant), f"line {node.lineno}: set __cause__, then raise"
