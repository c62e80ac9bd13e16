"""The fault-injection tests in ``docs/examples`` pass, and need no pytest plugin other than raftkit's."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "docs" / "examples"


def test_the_bank_and_the_warehouse_are_tested_under_faults(tmp_path: Path) -> None:
    for name in ("bank.py", "test_bank.py", "warehouse.py", "test_warehouse.py"):
        (tmp_path / name).write_text((EXAMPLES / name).read_text())
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "raftkit_core.testing.pytest_plugin", str(tmp_path)],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=150,
    )
    assert done.returncode == 0, done.stdout
    assert "3 passed" in done.stdout


def test_a_replicated_class_takes_25_lines_beside_its_logic() -> None:
    """Counts the imports, the class and its state, the decorators and the fault test, but not methods or exceptions."""
    lines = 0
    for name in ("warehouse.py", "test_warehouse.py"):
        text = (EXAMPLES / name).read_text()
        written = {number for number, line in enumerate(text.split("\n"), 1) if line.strip()}
        tree = ast.parse(text)
        for node in ast.walk(tree):
            is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
            is_future = isinstance(node, ast.ImportFrom) and node.module == "__future__"
            is_logic = name == "warehouse.py" and (
                isinstance(node, ast.FunctionDef)
                or (isinstance(node, ast.ClassDef) and "Exception" in ast.unparse(node))
            )
            if is_docstring or is_future or is_logic:
                written -= set(range(node.lineno, (node.end_lineno or 0) + 1))
        lines += len(written)
    assert lines <= 25
