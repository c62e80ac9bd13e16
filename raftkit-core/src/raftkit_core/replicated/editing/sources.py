"""Finds the source files on which the commands of a replicated class may depend, to tell whether its code has changed.

These are the modules of the class, of its parts and of its bases, and all that they import, directly or not. The
imports are read from the source, so constants and imports within functions count, and nothing is imported. Of an
installed library only the imported files count, not what they import in turn.

Source in a zip archive is read from there. A program from PyInstaller has no source, so its executable counts instead.
Any other module that cannot be read counts as changed in every process.
"""

from __future__ import annotations

import hashlib
import importlib.util
import inspect
import os
import re
import sys
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from zipimport import zipimporter

from raftkit_core.replicated.schema import Schema
from raftkit_core.system.outcomes import Code

_LIBRARY_FOLDERS = frozenset(("site-packages", "dist-packages"))
_LEFT_OUT = sys.stdlib_module_names | {f"raftkit_{each}" for each in ("core", "http", "sqlite", "redis", "cli")}
_IMPORT = re.compile(r"(?:^|[;:])[ \t]*(?:from +([\w.]+) +)?import\b *(\([^)]*\)|(?:\\\r?\n|[^\n#;])*)", re.MULTILINE)
"""An import statement: the module after ``from``, and what follows ``import``. Parsing a large project instead would
delay each start by seconds."""
_UNREADABLE = os.urandom(16).hex().encode()
"""Stands for the source of a module that cannot be read."""


def code_of(schema: Schema) -> Code:
    """Read the source files of a replicated class."""
    return _code(schema, _sources(schema))


def _code(schema: Schema, sources: Sequence[bytes]) -> Code:
    found = zlib.crc32(b"%d.%d" % sys.version_info[:2], schema.code_hash)
    for source in sorted(sources):
        found = zlib.crc32(source, found)
    names = {name for each in schema.methods.values() for name in inspect.unwrap(each.function).__code__.co_names}
    return Code(found, "new_id" in names or any(b".new_id(" in source for source in sources))


@cache
def source_hash(schema: Schema) -> int:
    """Return the hash of the source files if they tell which class this is, and otherwise 0. They do not for a class
    that a function has made or that has no file, or if one of them cannot be read."""
    module = sys.modules.get(schema.owner.__module__)
    is_global = getattr(module, schema.owner.__qualname__, None) is schema.owner
    if not is_global or _source_at(Path(getattr(module, "__file__", None) or "")) is None:
        return 0
    sources = _sources(schema)
    return 0 if _UNREADABLE in sources else _code(schema, sources).hash


def _sources(schema: Schema) -> list[bytes]:
    roots = list(dict.fromkeys(base.__module__ for each in schema.classes for base in each.__mro__))
    own_packages = {name.partition(".")[0] for name in roots}
    names, seen, sources = list(roots), set[str](), []
    while names:
        name = names.pop()
        package = name.partition(".")[0]
        if name in seen or package in _LEFT_OUT:
            continue
        seen.add(name)
        try:
            path = _path_of(name)
            source = _source_at(path)
        except (ImportError, OSError, ValueError):
            source = None
        if source is None:
            if name in roots and name in sys.modules:  # a notebook has no file, but its globals show what it imports
                found = map(inspect.getmodule, list(vars(sys.modules[name]).values()))
                names += [module.__name__ for module in found if module is not None]
            continue
        sources.append(source)
        if package in own_packages or _LIBRARY_FOLDERS.isdisjoint(path.parts):
            names += _imported(source, _package_of(name, path))
    return sources


def _source_at(path: Path) -> bytes | None:
    """Return the source of a module, or what stands for it. Returns None if ``path`` is a label such as ``<stdin>``."""
    is_frozen = hasattr(sys, "_MEIPASS")  # PyInstaller sets it
    content = _read(path)
    if content is not None:
        is_bundled = is_frozen or not path.is_file()
        return _UNREADABLE if is_bundled and path.suffix == ".pyc" else content  # its imports are unknown
    if is_frozen:
        return _executable_checksum()
    return _UNREADABLE if path.is_absolute() else None


def _read(path: Path) -> bytes | None:
    """Return the content of a file, which may be in a zip archive; None if it cannot be read."""
    with suppress(OSError):
        return path.read_bytes()
    with suppress(ImportError, OSError, EOFError, zlib.error):
        return zipimporter(str(path.parent)).get_data(str(path))
    return None


@cache
def _executable_checksum() -> bytes:
    executable = Path(sys.executable)
    archive = executable.with_suffix(".pkg")  # PyInstaller can keep the code beside the executable
    try:
        with (archive if archive.is_file() else executable).open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest().encode()
    except OSError:
        return _UNREADABLE


def _path_of(name: str) -> Path:
    """The file of the module ``name``, which need not be imported. Raises: ImportError, ValueError."""
    if isinstance(file := getattr(sys.modules.get(name), "__file__", None), str):
        return Path(file)
    package, *below = name.split(".")
    spec = importlib.util.find_spec(package)
    if spec is not None and not below and spec.origin is not None:
        return Path(spec.origin)
    for folder in (spec and below and spec.submodule_search_locations) or ():
        base = Path(folder, *below)
        for path in (base / "__init__.py", base.with_suffix(".py")):
            if path.is_file() or _read(path) is not None:
                return path
    raise ModuleNotFoundError(name)


def _package_of(name: str, path: Path) -> str:
    if name == "__main__":
        name = getattr(sys.modules[name].__spec__, "name", name)
    return name if path.stem == "__init__" else name.rpartition(".")[0]


def _imported(source: bytes, package: str) -> Iterator[str]:
    """Yield the names of all modules that ``source`` may import. Names that are no modules do no harm."""
    for parent, listed in _IMPORT.findall(source.decode(errors="replace")):
        names = re.findall(r"\w[\w.]*", listed)
        if not parent:
            yield from (*names, *(name.partition(".")[0] for name in names))
            continue
        with suppress(ImportError):
            module = importlib.util.resolve_name(parent, package)
            yield from (module, *(f"{module}.{name}" for name in names))
