"""Frameworks read the type hints of methods at run time. With ``from __future__ import annotations``, they would not
find the type parameters of a class."""

import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import get_type_hints

ROOT = Path(__file__).resolve().parents[3]


def generic_classes():
    for source in ROOT.glob("raftkit-*/src"):
        for path in source.rglob("*.py"):
            for name in re.findall(r"^class (\w+)\[", path.read_text(), re.MULTILINE):
                yield getattr(import_module(".".join(path.relative_to(source).with_suffix("").parts)), name)


def test_the_hints_of_generic_classes_can_be_resolved():
    members = [getattr(each, "function", each) for kind in generic_classes() for each in vars(kind).values()]
    hints = [get_type_hints(each) for each in members if inspect.isfunction(each)]
    assert len(hints) > 100
