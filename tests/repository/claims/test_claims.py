"""Every claim in the files of this folder has a test, and every marker ``claim`` names a claim.

A claim that ends in "(kit: L7)" is also shown by the conformance kit's tests of that clause. Their names begin with it.
"""

import ast
import re
import tomllib
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
KIT = HERE.parents[2] / "raftkit-core/src/raftkit_core/testing/conformance"
SECTIONS = {file.stem: tomllib.loads(file.read_text()) for file in sorted(HERE.glob("*.toml"))}
CLAIMS = {name: text for sections in SECTIONS.values() for rows in sections.values() for name, text in rows.items()}
FUNCTIONS = re.compile(r" \((\d+) functions\)")


@cache
def marked_tests():
    """The tests of each claim. They are parsed, not collected, so that deselected tests count too."""
    found = defaultdict(list)
    for file in HERE.parents[1].rglob("test_*.py"):
        text = file.read_text()
        for node in ast.walk(ast.parse(text)) if "mark.claim(" in text else ():
            for marker in getattr(node, "decorator_list", ()):
                if isinstance(marker, ast.Call) and ast.unparse(marker.func) == "pytest.mark.claim":
                    for name in marker.args:
                        found[name.value].append(node)
    return dict(found)


def clauses_of(text):
    return re.findall(r"[A-Z]\d+", text.partition(" (kit: ")[2])


def test_every_claim_has_a_test():
    assert [name for name, text in CLAIMS.items() if name not in marked_tests() and not clauses_of(text)] == []


def test_every_marker_names_a_claim():
    assert marked_tests().keys() - CLAIMS.keys() == set()


def test_the_kit_tests_every_clause_that_a_claim_relies_on():
    kit = "".join(file.read_text() for file in KIT.glob("*.py"))
    clauses = {clause for text in CLAIMS.values() for clause in clauses_of(text)}
    assert clauses
    assert {clause for clause in clauses if f"def test_{clause.lower()}_" not in kit} == set()


@pytest.mark.parametrize("section", [name for name in SECTIONS["openraft_tests"] if name.endswith("both vote modes")])
def test_a_claim_in_both_vote_modes_is_shown_in_both(section):
    for name in SECTIONS["openraft_tests"][section]:
        source = "".join(map(ast.unparse, marked_tests()[name]))
        assert "both_modes" in source or "single_term_leader=True" in source, name


def test_all_114_integration_tests_of_openraft_are_there():
    sections = [rows for name, rows in SECTIONS["openraft_tests"].items() if not name.startswith("Later")]
    counts = [FUNCTIONS.search(text.partition(":")[0]) for rows in sections for text in rows.values()]
    assert sum(1 if count is None else int(count[1]) for count in counts) == 114
