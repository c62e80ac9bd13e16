"""Frameworks, ``help`` and mocks evaluate annotations at run time.

A module has ``from __future__ import annotations`` only if it names a type for checkers alone, where they would
otherwise raise. With that import, they do not find the type parameters of a class.
"""

import inspect
import pydoc
import re
from importlib import import_module
from pathlib import Path
from typing import get_type_hints
from unittest.mock import create_autospec

import pytest

ROOT = Path(__file__).resolve().parents[3]
FUTURE = "\nfrom __future__ import annotations\n"

pytestmark = pytest.mark.slow


def modules():
    for source in ROOT.glob("raftkit-*/src"):
        for path in sorted(source.rglob("*.py")):
            if path.name != "__main__.py":
                name = ".".join(path.relative_to(source).with_suffix("").parts)
                yield import_module(name.removesuffix(".__init__")), path.read_text(encoding="utf-8")


def annotated_in(owner, module):
    """Yield the functions and classes that ``module`` defines in ``owner``, and those in these classes."""
    for member in list(vars(owner).values()):
        if inspect.isclass(owner):
            for wrapped in "__func__", "fget", "func", "function":
                member = getattr(member, wrapped, member)
        if (inspect.isfunction(member) or inspect.isclass(member)) and member.__module__ == module.__name__:
            yield member
            if inspect.isclass(member) and member.__qualname__.count(".") == _depth(owner):
                yield from annotated_in(member, module)


def _depth(owner):
    return owner.__qualname__.count(".") + 1 if inspect.isclass(owner) else 0


def test_all_annotations_can_be_read():
    found = [inspect.get_annotations(each) for module, _ in modules() for each in annotated_in(module, module)]
    assert len(found) > 10_000


def test_every_public_name_has_a_signature_a_help_text_and_a_mock():
    public = [getattr(module, name) for module, _ in modules() for name in getattr(module, "__all__", ())]
    callables = {each for each in public if inspect.isfunction(each) or inspect.isclass(each)}
    assert len(callables) > 300
    for each in callables:
        for method in (each, *(member for _, member in inspect.getmembers_static(each))):
            if inspect.isfunction(method):
                inspect.signature(method)
        assert each.__name__ in pydoc.plain(pydoc.render_doc(each))
        create_autospec(each)


def test_only_modules_with_types_for_checkers_keep_their_annotations_as_text():
    needless = [module.__name__ for module, text in modules() if FUTURE in text and "if TYPE_CHECKING:" not in text]
    assert needless == []


def test_the_hints_of_generic_classes_can_be_resolved():
    names = [(module, name) for module, text in modules() for name in re.findall(r"(?m)^class (\w+)\[", text)]
    members = [
        getattr(each, "function", each) for module, name in names for each in vars(getattr(module, name)).values()
    ]
    hints = [get_type_hints(each) for each in members if inspect.isfunction(each)]
    assert len(hints) > 100
