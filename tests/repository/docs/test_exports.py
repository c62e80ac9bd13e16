"""A name is exported only for a reason. ARCHITECTURE.md states the rule."""

import ast
import inspect
import re

import pytest

from repository.docs import python_api
from repository.docs.python_api import ROOT

GENERATED = re.compile(r"<!-- generated: .*?<!-- end -->", re.DOTALL)
CODE = re.compile(r"^ *```.*?^ *```|`[^`\n]+`", re.DOTALL | re.MULTILINE)
ADAPTERS = ("raftkit-sqlite/src", "raftkit-redis/src", "raftkit-http/src/raftkit_http/peer")


def words(*texts):
    return {word for text in texts for word in re.findall(r"\w+", text)}


def shown_in_the_manual():
    """The words in the code of written pages, examples and scaffolds."""
    pages = [ROOT / "README.md", *ROOT.glob("raftkit-*/README.md"), *ROOT.glob("docs/**/*.md")]
    pages = [GENERATED.sub("", page.read_text()) for page in pages if page.name != "decisions.md"]
    programs = [*ROOT.glob("docs/*/**/*.py"), *ROOT.glob("raftkit-cli/src/**/*.tmpl")]
    return words(*(code for page in pages for code in CODE.findall(page)), *(file.read_text() for file in programs))


def imported_by_adapters():
    nodes = (
        node
        for folder in ADAPTERS
        for file in (ROOT / folder).rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
    )
    imports = (node for node in nodes if isinstance(node, ast.ImportFrom) and node.module.startswith("raftkit_core"))
    return {each.name for node in imports for each in node.names}


def without_a_reason(exports):
    """The names among ``exports`` that nothing needs. Callers receive errors, although no signature names them."""
    needed = shown_in_the_manual() | imported_by_adapters()
    for module, name, thing in exports:
        is_error = inspect.isclass(thing) and issubclass(thing, Exception)
        if is_error or module.__file__.endswith("__init__.py"):
            needed.add(name)
    while reached := [each for each in exports if each[1] in needed]:
        declared = words(*(line for each in reached for line in python_api.declarations(*each)))
        needed |= {word for word in declared if not word.islower()}  # the others are parameters and members
        exports = [each for each in exports if each not in reached]
    return [f"{module.__name__}.{name}" for module, name, _ in exports]


@pytest.mark.slow
@pytest.mark.thorough
def test_every_exported_name_has_a_reason():
    assert without_a_reason(list(python_api.public_names())) == []


@pytest.mark.slow
def test_a_helper_of_the_server_would_be_found():
    from raftkit_core.util import passwords

    assert without_a_reason([(passwords, "without_secret", passwords.without_secret)]) == [
        "raftkit_core.util.passwords.without_secret"
    ]
