"""Lets a package import its public names at their first use (PEP 562), so that importing the package is cheap."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module


def lazy_names(package: str, homes: Mapping[str, str]) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return ``__getattr__`` and ``__dir__`` for ``package``. ``homes`` gives the names, separated by spaces, of each
    module, whose path may be relative to the package. The names of the module ``""`` are subpackages."""
    home_of = {name: home for home, names in homes.items() for name in names.split()}
    known = vars(sys.modules[package])

    def find(name: str) -> object:
        if name not in home_of:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        home = home_of[name]
        known[name] = getattr(import_module(home, package), name) if home else import_module(f".{name}", package)
        return known[name]

    return find, lambda: sorted({*known, *known["__all__"]})


__all__ = ["lazy_names"]
