"""Finds and checks the wheels that ``raftkit node init`` puts into the folders of the nodes."""

import re
import zipfile
from collections.abc import Sequence
from pathlib import Path

from raftkit_core.errors import BadAdapterUrl, BrokenPlugin, ConfigError, DuplicateScheme, UnknownScheme
from raftkit_core.plugins.importing import import_target
from raftkit_core.plugins.manager import LoadedPlugins
from raftkit_core.plugins.url import AdapterUrl

_OWN_WHEELS = ("raftkit-core", "raftkit-sqlite", "raftkit-redis", "raftkit-http", "raftkit-cli")
"""install.sh asks for all of them, and pip would take a missing one from the package index."""
_CLASS_HINT = "for a class write --state-machine import:"
_CLASS = re.compile(r"([\w.]+[:.])?[A-Z]\w*")
"""A class without ``import:``, such as ``shop:Shop``, ``shop.Shop`` or ``Shop``."""


def find_wheels(paths: Sequence[Path]) -> list[Path]:
    """Return the wheels that ``paths`` name or contain. Raises: ConfigError if install.sh could not install them."""
    wheels: dict[str, Path] = {}
    for path in paths:
        for wheel in sorted(path.glob("*.whl")) if path.is_dir() else [path]:
            _files_in(wheel)
            package = _package_of(wheel)
            if not wheels.setdefault(package, wheel).samefile(wheel):
                raise ConfigError(
                    f"{package} has two wheels: {wheels[package]} and {wheel}",
                    hint="keep only the release that the nodes are to run",
                )
    if paths and (missing := [package for package in _OWN_WHEELS if package not in wheels]):
        folders = " ".join(f"./{package}" for package in missing)
        raise ConfigError(
            f"--wheels has no wheel of {', '.join(missing)}",
            hint=f"in raftkit's source folder, run: pip wheel --no-deps -w FOLDER {folders}; then give --wheels FOLDER",
        )
    return list(wheels.values())


def warnings_about_machine(wheels: Sequence[Path], state_machine: str, plugins: LoadedPlugins) -> list[str]:
    """Return a warning if the nodes may lack the state machine. That is not an error, because a dependency may have it.

    Raises: BadAdapterUrl, ConfigError if no node could run it.
    """
    try:
        url = AdapterUrl.parse(state_machine)
    except BadAdapterUrl as error:
        error.hint = f"{_CLASS_HINT}MODULE:CLASS"
        raise
    if url.scheme == "import":
        return _warnings_about_module(wheels, import_target(url)[0])
    try:
        plugins.find("state_machine", url.scheme)
    except BrokenPlugin, DuplicateScheme:
        pass  # the nodes have their own installation
    except UnknownScheme as error:
        if _CLASS.fullmatch(state_machine) and not any(map(_has_plugin, wheels)):
            name = state_machine if re.fullmatch(r"[\w.]+(?<!\.py):\w+", state_machine) else "MODULE:CLASS"
            raise ConfigError(error.message, hint=_CLASS_HINT + name) from None
        return [f"{error.message}. The nodes start only if one of their plugins provides it; {error.hint}"]
    return []


def _has_plugin(wheel: Path) -> bool:
    """Whether the wheel has a plugin other than raftkit's own."""
    if _package_of(wheel) in _OWN_WHEELS:
        return False
    with zipfile.ZipFile(wheel) as archive:
        lists = (name for name in archive.namelist() if name.endswith(".dist-info/entry_points.txt"))
        return any(b"[raftkit" in archive.read(name) for name in lists)


def _package_of(wheel: Path) -> str:
    return wheel.name.partition("-")[0].lower().replace("_", "-")


def _warnings_about_module(wheels: Sequence[Path], module: str) -> list[str]:
    if not wheels:
        return []
    path = module.replace(".", "/")
    if any(name.startswith((f"{path}.", f"{path}/")) for wheel in wheels for name in _files_in(wheel)):
        return []
    return [f"no wheel has the module {module}, which the nodes must import; check --wheels and --state-machine"]


def _files_in(wheel: Path) -> list[str]:
    hint = "build a wheel with: pip wheel --no-deps -w FOLDER ./PROJECT"
    if wheel.suffix != ".whl":
        raise ConfigError(f"{wheel} is not a wheel", hint=hint)
    try:
        with zipfile.ZipFile(wheel) as archive:
            return archive.namelist()
    except (OSError, zipfile.BadZipFile) as error:
        raise ConfigError(f"the wheel {wheel} cannot be read: {error}", hint=hint) from None
