"""Finds and checks the wheels that ``raftkit node init`` puts into the folders of the nodes."""

from __future__ import annotations

import zipfile
from collections.abc import Sequence
from pathlib import Path

from raftkit_core.errors import ConfigError

_OWN_PACKAGES = ("raftkit-core", "raftkit-sqlite", "raftkit-redis", "raftkit-http", "raftkit-cli")
"""install.sh asks for all of them, and pip would take a missing one from the package index."""


def find_wheels(paths: Sequence[Path]) -> list[Path]:
    """Return the wheels that ``paths`` name or contain. Raises: ConfigError if install.sh could not install them."""
    wheels: dict[str, Path] = {}
    for path in paths:
        for wheel in sorted(path.glob("*.whl")) if path.is_dir() else [path]:
            _files_in(wheel)
            package = wheel.name.partition("-")[0].lower().replace("_", "-")
            if not wheels.setdefault(package, wheel).samefile(wheel):
                raise ConfigError(
                    f"{package} has two wheels: {wheels[package]} and {wheel}",
                    hint="keep only the release that the nodes are to run",
                )
    if paths and (missing := [package for package in _OWN_PACKAGES if package not in wheels]):
        folders = " ".join(f"./{package}" for package in missing)
        raise ConfigError(
            f"--wheels has no wheel of {', '.join(missing)}",
            hint=f"in raftkit's source folder, run: pip wheel --no-deps -w FOLDER {folders}; then give --wheels FOLDER",
        )
    return list(wheels.values())


def doubts_about_class(wheels: Sequence[Path], state_machine: str) -> list[str]:
    """A warning if no wheel has the module of the class. That is no error, because a dependency may have it."""
    if not wheels or not state_machine.startswith("import:"):
        return []
    module = state_machine.split(":")[1]
    path = module.replace(".", "/")
    if any(name.startswith((f"{path}.", f"{path}/")) for wheel in wheels for name in _files_in(wheel)):
        return []
    return [f"no wheel has the module {module}, which the nodes must import; check --wheels and --state-machine"]


def _files_in(wheel: Path) -> list[str]:
    hint = "build a wheel with: pip wheel --no-deps -w FOLDER ./PROJECT"
    if wheel.suffix != ".whl":
        raise ConfigError(f"{wheel} is no wheel", hint=hint)
    try:
        with zipfile.ZipFile(wheel) as archive:
            return archive.namelist()
    except (OSError, zipfile.BadZipFile) as error:
        raise ConfigError(f"the wheel {wheel} cannot be read: {error}", hint=hint) from None
