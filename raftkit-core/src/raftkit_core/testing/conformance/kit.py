"""The base of all conformance kits. A kit is a test suite that checks an adapter against its contract.

This module gives each test case a folder, looks up the numbered clauses of the contract, and detects cases that a
subclass overrides.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, ClassVar, Protocol

import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.testing.power import UnsyncedFiles
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.ids import DEFAULT_GROUP, NodeId

_CLAUSE_OF_NAME = re.compile(r"test_([a-z]\d+)_")
_CLAUSE_IN_DOC = re.compile(r"^\s*- \*\*([A-Z]\d+)\*\* (.+?)(?=^\s*- \*\*|^\s*$|\Z)", re.MULTILINE | re.DOTALL)


class PowerSwitch(Protocol):
    """Simulates a power loss for a store in this process."""

    def cut(self) -> None:
        """Cut the power: whatever is not durable at this moment is lost."""
        ...

    def restore(self) -> None:
        """Discard all data that was not durable when :meth:`cut` was called. Called after the storage has been
        closed."""
        ...


class ConformanceKit:
    """Base class of the conformance kits. A kit is a class of pytest tests ("cases") for one adapter interface; a
    subclass named ``Test…`` supplies the adapter to test.

    Do not replace a case, unless the override is marked ``xfail(reason=…)`` to show what the adapter cannot do. The
    methods that are not cases are hooks for the subclass.
    """

    raftkit_kit = True
    """Tells raftkit's pytest plugin to run the ``async def`` cases of this class."""
    interface: ClassVar[Any]
    """The interface whose docstring lists the clauses of the contract."""
    folder: Path
    """A new, empty folder per case. Adapters made from a ``url`` get it as their ``data_dir``."""
    _places = 0
    python_files: bool = False
    """Set it to True if the adapter writes only to files below ``folder``, through Python's ``os``. Then the kit can
    simulate power losses.
    """

    @pytest.fixture(autouse=True)
    def _raftkit_folder(self, tmp_path: Path) -> Iterator[None]:
        with self.in_folder(tmp_path):
            yield

    @contextmanager
    def in_folder(self, folder: Path) -> Iterator[None]:
        """Set ``folder`` for the duration of one case. Used by a pytest fixture and by ``raftkit plugins check``."""
        self.folder = folder
        yield

    def context(self, node_id: NodeId = "n1", group: str = DEFAULT_GROUP) -> AdapterContext:
        """Return the context for creating and opening an adapter."""
        return AdapterContext(node_id, clock=SystemClock(), group=group, data_dir=getattr(self, "folder", None))

    def new_place(self, url: str) -> tuple[str, AdapterContext]:
        """Return the URL and context of a new, empty store.

        The first call uses ``folder`` as the ``data_dir``, and each later call uses a new subfolder. If the URL
        contains the placeholder ``{case}``, each call replaces it with a different name.
        """
        self._places += 1
        context = self.context()
        if self._places > 1:
            context.data_dir = self.folder / f"place-{self._places}"
            context.data_dir.mkdir()
        return self.last_place(url), context

    def last_place(self, url: str) -> str:
        """Return the URL that the last call of :meth:`new_place` returned for ``url``."""
        return url.replace("{case}", f"{self.folder.name}-{self._places}")

    def power(self) -> AbstractContextManager[PowerSwitch]:
        """Track syncs from now on, so that a power loss can be simulated. Skips the case if that is not possible."""
        if not self.python_files:
            pytest.skip("this adapter gives no way to cut the power (python_files, or power())")
        return UnsyncedFiles(self.folder)

    def test_no_case_of_the_kit_is_replaced_without_a_reason(self) -> None:
        """An overridden case no longer checks the contract, so it must be marked ``xfail(reason=…)``."""
        for name, kit in _cases(type(self)):
            for cls in type(self).__mro__:
                if cls is kit:
                    break
                if name in cls.__dict__ and not _is_excused(cls.__dict__[name]):
                    pytest.fail(
                        f"{cls.__name__}.{name} replaces a case of {kit.__name__}: keep the case, and mark an override "
                        "that cannot pass with @pytest.mark.xfail(reason='…')",
                        pytrace=False,
                    )


def clause_of(case: str) -> str | None:
    """Return the clause that a case checks: ``L4`` for ``test_l4_…``, or None if its name has no clause."""
    found = _CLAUSE_OF_NAME.match(case)
    return None if found is None else found[1].upper()


def clauses_of(interface: Any) -> dict[str, str]:
    """The numbered clauses of an interface's docstring, each on one line."""
    text = inspect.getdoc(interface) or ""
    return {number: " ".join(clause.split()) for number, clause in _CLAUSE_IN_DOC.findall(text)}


def quote(kit: Any, case: str) -> str | None:
    """Return the number and text of the contract clause that the test named ``case`` checks, as in ``L4: …``."""
    clause = clause_of(case)
    text = clauses_of(kit.interface).get(clause) if clause is not None else None
    return None if text is None else f"{clause}: {text}"


def case_names(kit: type[ConformanceKit]) -> list[str]:
    """Return the names of all tests of the conformance suite ``kit``, in source order."""
    return list(dict.fromkeys(name for name, _ in _cases(kit)))


def _cases(kit: type[ConformanceKit]) -> Iterator[tuple[str, type[Any]]]:
    """Yield the name of each case that raftkit defines, with the class that defines it."""
    for cls in reversed(kit.__mro__):
        if cls.__module__.startswith("raftkit_core.testing."):
            yield from ((name, cls) for name in cls.__dict__ if name.startswith("test_"))


def _is_excused(replacement: Any) -> bool:
    marks = getattr(replacement, "pytestmark", [])
    return any(mark.name == "xfail" and mark.kwargs.get("reason") for mark in marks)


def same_bytes(found: bytes, expected: bytes) -> bool:
    """Compare two byte strings outside of an ``assert``.

    In CI, pytest would explain a difference byte by byte, which takes minutes for a snapshot.
    """
    return found == expected


__all__ = ["ConformanceKit", "PowerSwitch"]
