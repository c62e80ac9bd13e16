"""Finds the source files on which the commands of a replicated class may depend, to tell whether its code has changed.

These are the modules of the class, of its parts and of its bases, and all that they import, directly or not. The
imports are read from the source, so constants and imports within functions count, and nothing is imported. Of an
installed library only the imported files count, not what they import in turn.

Source in a zip archive is read from there. If a bundle has no source of a module, the whole bundle counts instead: the
archive, or the executable from PyInstaller.
"""

import hashlib
import importlib.util
import inspect
import re
import sys
import zlib
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from importlib.metadata import distributions
from pathlib import Path
from zipimport import zipimporter

from raftkit_core.replicated.schema import Schema
from raftkit_core.state_machine.classes import Code

_LIBRARY_FOLDERS = frozenset(("site-packages", "dist-packages"))
_LEFT_OUT = sys.stdlib_module_names | {f"raftkit_{each}" for each in ("core", "http", "sqlite", "redis", "cli")}
_RECORD_LIBRARIES = frozenset(("attr", "attrs", "msgspec", "pydantic", "pydantic_core", "typing_extensions"))
_IMPORT = re.compile(
    r"(?:^|[;:])[ \t]*(?:lazy +)?(?:from +([\w.]+) +)?import\b *(\([^)]*\)|(?:\\\r?\n|[^\n#;])*)", re.MULTILINE
)
"""An import statement: the module after ``from``, and what follows ``import``. Parsing a large project instead would
delay each start by seconds."""


def code_of(schema: Schema) -> Code:
    """Read the source files of a replicated class."""
    sources = _sources(schema, _LEFT_OUT)
    found = zlib.crc32(b"%d.%d" % sys.version_info[:2], schema.code_hash)
    for source in sorted(sources):
        found = zlib.crc32(source, found)
    names = {name for each in schema.methods.values() for name in inspect.unwrap(each.function).__code__.co_names}
    return Code(found, "new_id" in names or any(b".new_id(" in source for source in sources))


@cache
def source_hash(schema: Schema) -> int:
    """Return the hash of the source files if they tell which class this is, and otherwise 0. They do not for a class
    that a function has made, or that has no file."""
    module = sys.modules.get(schema.owner.__module__)
    is_global = getattr(module, schema.owner.__qualname__, None) is schema.owner
    file = getattr(module, "__file__", None)
    return code_of(schema).hash if is_global and file and (_read(Path(file)) or _bundle_checksum(Path(file))) else 0


@cache
def release_of(schema: Schema) -> str:
    """Name the code of a class for operators, as in ``3fa9c2d1 (shop 1.4)``. Unlike :func:`code_of`, the hash is the
    same under each version of Python and of the libraries for records, and with either kind of line ending."""
    sources = [each.replace(b"\r\n", b"\n") for each in _sources(schema, _LEFT_OUT | _RECORD_LIBRARIES)]
    if not sources:
        return ""
    digest = hashlib.sha256(b"\0".join(sorted(sources))).hexdigest()[:8]
    package = _distribution_of(schema.owner.__module__)
    return f"{digest} ({package})" if package else digest


def _distribution_of(module: str) -> str:
    """Return the name and version of the installed package that has the file of ``module``; empty if none has."""
    with suppress(ImportError, OSError, ValueError, LookupError):
        path = _path_of(module)
        folder = path.parents[module.count(".") + (path.stem == "__init__")]
        line = f"\n{path.relative_to(folder).as_posix()},"
        for each in distributions(path=[str(folder)]):
            if line in f"\n{each.read_text('RECORD')}":
                return f"{each.name} {each.version}"
    return ""


def _sources(schema: Schema, left_out: Collection[str]) -> list[bytes]:
    roots = list(dict.fromkeys(base.__module__ for each in schema.classes for base in each.__mro__))
    own_packages = {name.partition(".")[0] for name in roots}
    names = list(roots)
    seen = set[str]()
    sources = []
    while names:
        name = names.pop()
        package = name.partition(".")[0]
        if name in seen or package in left_out:
            continue
        seen.add(name)
        try:
            path = _path_of(name)
            source = _read(path)
            if (source is None or path.suffix == ".pyc") and (checksum := _bundle_checksum(path)):
                sources.append(checksum)  # the module's imports are unknown, so all that is bundled counts
        except ImportError, OSError, ValueError:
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


def _read(path: Path) -> bytes | None:
    """Return the content of a file, which may be in a zip archive; None if it cannot be read."""
    with suppress(OSError):
        return path.read_bytes()
    with suppress(ImportError, OSError, EOFError, zlib.error):
        return zipimporter(str(path.parent)).get_data(str(path))
    return None


def _bundle_checksum(path: Path) -> bytes:
    """Return a checksum of the bundle that has the module at ``path``; empty if there is none."""
    with suppress(ImportError):
        return _checksum(Path(zipimporter(str(path.parent)).archive))
    folder = getattr(sys, "_MEIPASS", None)  # PyInstaller sets it
    return b"" if folder is None else _frozen_checksum(Path(sys.executable), Path(folder))


@cache
def _frozen_checksum(executable: Path, folder: Path) -> bytes:
    """PyInstaller keeps the code in the executable, or on request beside it or in ``folder``."""
    loose = [path for path in sorted(folder.rglob("*.pyc")) if path.parent.name != "__pycache__"]
    return b"".join(_checksum(path) for path in (executable, executable.with_suffix(".pkg"), *loose))


@cache
def _checksum(path: Path) -> bytes:
    with suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest().encode()
    return b""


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
    """Yield the names of all modules that ``source`` may import. Names that are not modules do no harm."""
    for parent, listed in _IMPORT.findall(source.decode(errors="replace")):
        names = re.findall(r"\w[\w.]*", listed)
        if not parent:
            yield from (*names, *(name.partition(".")[0] for name in names))
            continue
        with suppress(ImportError):
            module = importlib.util.resolve_name(parent, package)
            yield from (module, *(f"{module}.{name}" for name in names))
