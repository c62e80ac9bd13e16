"""Boundaries that the import contracts cannot see, because they are crossed through attributes."""

import ast
import re
from pathlib import Path

import pytest

import raftkit_core

pytestmark = pytest.mark.slow

CORE = Path(raftkit_core.__file__).parent
OF_A_RECORD_LIBRARY = re.compile(
    r"__(struct|dataclass|attrs|pydantic|private)_\w+__|__post_init__|_fields|is_dataclass"
    r"|model_(config|construct|copy|dump|extra|fields|json|post|rebuild|validate)\w*|(pydantic|attrs?)\.\w+"
)
OF_OWN_STRUCTS = {"Exact.__struct_config__", "cls.__struct_fields__", "cls.__struct_encode_fields__"}
OF_THE_LOOP = re.compile(r"\b_?(core|engine|worker|write_limit|other_clusters)\.")


def nodes_in(pattern):
    return [(path.name, node) for path in CORE.glob(pattern) for node in ast.walk(ast.parse(path.read_text()))]


def reads_a_record_library(node):
    match node:
        case ast.Attribute(attr=name) | ast.Name(id=name) | ast.Constant(value=str(name)):
            return OF_A_RECORD_LIBRARY.fullmatch(name) and ast.unparse(node) not in OF_OWN_STRUCTS
    return False


def test_only_records_models_and_legacy_know_the_record_libraries():
    knowing = {file for file, node in nodes_in("replicated/**/*.py") if reads_a_record_library(node)}
    assert knowing - {"legacy.py"} == {"records.py", "models.py"}


def test_services_assign_nothing_in_the_objects_of_the_loop():
    targets = [
        f"{ast.unparse(node)} in {file}"
        for file, node in nodes_in("requests/*.py") + nodes_in("services/**/*.py") + nodes_in("node/services.py")
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load)
    ]
    assert targets
    assert [each for each in targets if OF_THE_LOOP.search(each.partition("[")[0])] == []


def test_no_library_code_uses_the_task_factory_or_the_default_executor_of_its_host():
    """``util/tasks.py`` and ``util/loop_thread.py`` have the reasons, and what to use instead."""
    of_the_host = re.compile(r"\.(create_task|ensure_future|to_thread)\(|run_in_executor\(None|loop\.getaddrinfo\(")
    packages = [CORE.parents[2] / f"raftkit-{name}/src" for name in ("core", "http", "sqlite", "redis")]
    files = [path for package in packages for path in package.rglob("*.py") if "testing" not in path.parts[-4:]]
    assert files
    assert [path.name for path in files if of_the_host.search(path.read_text())] == []
