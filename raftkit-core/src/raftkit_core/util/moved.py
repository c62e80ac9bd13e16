"""Keeps the module paths and names of earlier releases importable. Each package lists them in its ``_moved.py``.

    "old.module": "new.module"              importing the old path gives the same module object
    "old.package": ""                       a package that only held modules which have moved
    "module:old": "other.module:new"        reading and patching the old name reach the new one
    "package:*": "package.module"           a module has become a package, which has all of its names

In the row of a name, "module" is the current path of the module that used to define the name. This module is imported
with every package, so it imports next to nothing itself.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_modules: dict[str, str] = {}
_names: dict[str, dict[str, str]] = {}
_replaced: dict[tuple[str, str], Any] = {}


def keep_importable(moved: Mapping[str, str]) -> None:
    """Make the old module paths and names in ``moved``, the table from a package's ``_moved.py``, importable."""
    for old, new in moved.items():
        module, _, name = old.partition(":")
        if name:
            _names.setdefault(module, {})[name] = new
        else:
            _modules[module] = new
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in _modules:
            return ModuleSpec(name, _AliasLoader(), is_package=not _modules[name])  # type: ignore[arg-type]
        if name not in _names:
            return None
        for finder in sys.meta_path:
            spec = None if finder is self else finder.find_spec(name, path, target)
            if spec is not None:
                spec.loader = _ForwardingLoader(spec.loader)  # type: ignore[assignment]
                return spec
        return None


class _AliasLoader:
    """Imports an old module path: it puts the new module into ``sys.modules`` under the old name, so the import returns
    the new module."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if new := _modules[module.__name__]:
            sys.modules[module.__name__] = import_module(new)


class _ForwardingLoader:
    """Loads a module as usual, then makes it forward the names that it used to define to their new locations."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        module.__class__ = _Forwarding


class _Forwarding(ModuleType):
    def __reduce__(self) -> tuple[Any, ...]:
        """Serialise by name. cloudpickle does that by itself only for modules of the exact type ``ModuleType``."""
        return import_module, (self.__name__,)

    def __getattr__(self, name: str) -> Any:
        home = self._home_of(name)
        if home is None:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(*home)

    def __setattr__(self, name: str, value: Any) -> None:
        home = None if isinstance(value, ModuleType) else self._home_of(name)
        if home is None:
            super().__setattr__(name, value)
        else:
            _replaced.setdefault((self.__name__, name), getattr(*home))
            setattr(*home, value)

    def __delattr__(self, name: str) -> None:
        """Undo a patch of an old name. Patching tools end a patch by deleting the name if the module had not defined
        it."""
        home = self._home_of(name)
        if home is None or (self.__name__, name) not in _replaced:
            super().__delattr__(name)
        else:
            setattr(*home, _replaced.pop((self.__name__, name)))

    def _home_of(self, name: str) -> tuple[ModuleType, str] | None:
        rows = _names[self.__name__]
        if name in vars(self) or name.startswith("__"):
            return None
        if name in rows:
            module, _, new_name = rows[name].partition(":")
            return import_module(module), new_name
        if "*" in rows and not self._has_submodule(name):
            return import_module(rows["*"]), name
        return None

    def _has_submodule(self, name: str) -> bool:
        from importlib.util import find_spec

        return find_spec(f"{self.__name__}.{name}") is not None


_finder = _Finder()


__all__ = ["keep_importable"]
