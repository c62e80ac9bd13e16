"""One plugin: where it comes from, whether it fits this raftkit-core, and what it provides."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from raftkit_core.errors import BrokenPlugin, PluginError, RaftError
from raftkit_core.plugins.hookspecs import PROJECT
from raftkit_core.plugins.install_hints import reinstall_hint
from raftkit_core.plugins.registry import APPLICATION, PUBLISHED, Kind, Registration

if TYPE_CHECKING:
    from importlib.metadata import Distribution, EntryPoint

log = logging.getLogger("raftkit.plugins")

CORE = "core"
CORE_DISTRIBUTION = "raftkit-core"
CORE_MODULE = "raftkit_core.plugins.builtin"

_UNPARSABLE = (TypeError, ValueError)
"""The errors that importlib raises for an entry-point line without ``=`` and, from Python 3.15 on, for an entry point
whose value is not an object reference."""

DISABLE_VARIABLE = "RAFTKIT_DISABLE_PLUGINS"

API_VERSION = 1
"""Version of the plugin API: the hooks and the adapter interfaces. A plugin's module may state the version it was
written for as ``raftkit_api``; the default is 1."""

State = Literal["available", "active", "disabled", "broken"]

_AT_LEAST = re.compile(r"(?P<name>[\w.-]+)(?:\[[^]]*\])?>=(?P<version>[\d.]+)")
"""Matches a requirement that has only a minimum version and no environment marker, such as ``redis[hiredis]>=6``."""


class PluginInfo(msgspec.Struct, frozen=True):
    """A plugin as ``raftkit plugins list`` shows it. ``reason``: why it is disabled or broken, or which hook failed."""

    name: str
    distribution: str
    version: str | None
    module: str
    state: State
    reason: str | None = None
    storage: list[str] = []
    snapshots: list[str] = []
    network: list[str] = []
    clients: list[str] = []
    state_machine: list[str] = []
    hooks: list[str] = []
    api: int | None = None
    """The plugin API version it was written for, once it is loaded."""
    services: list[str] = []


@dataclass(eq=False, slots=True)
class Plugin:
    """A plugin and its state. ``load`` imports the plugin. ``loaded``, ``api``, ``hooks`` and ``registrations`` are set
    after the import."""

    name: str
    distribution: str
    version: str | None
    module: str
    load: Callable[[], Any]
    state: State = "available"
    reason: str | None = None
    cause: BaseException | None = None
    loaded: Any = None
    api: int | None = None
    hooks: list[str] = field(default_factory=list)
    registrations: list[Registration] = field(default_factory=list)

    def is_named(self, names: Iterable[str]) -> bool:
        return any(canonical(name) in (canonical(self.name), canonical(self.distribution)) for name in names)

    def probably_provides(self, kind: Kind, scheme: str) -> bool:
        """Guess from names alone, without importing it, whether this plugin provides ``scheme``."""
        return self.name == scheme or canonical(self.distribution) == PUBLISHED[kind].get(scheme)

    def schemes(self, kind: Kind) -> list[str]:
        return sorted(known.scheme for known in self.registrations if known.kind == kind)

    def check_api(self) -> None:
        """Set ``api``. Raises: PluginError if the plugin needs a newer raftkit-core."""
        wanted = getattr(self.loaded, "raftkit_api", 1)
        if type(wanted) is not int or wanted < 1:
            raise PluginError(
                f"its raftkit_api is {wanted!r}, which is not a version: write raftkit_api = {API_VERSION}"
            )
        self.api = wanted
        if wanted > API_VERSION:
            raise PluginError(
                f"it is written for plugin API {wanted}, this raftkit-core offers {API_VERSION}: "
                f"install a newer raftkit, or an older {self.distribution}"
            )

    def error(self) -> BrokenPlugin:
        """The error for a broken plugin, with what to do about it."""
        if self.distribution == APPLICATION:
            hint = f"correct {self.module}; it was passed in by the application"
        elif isinstance(self.cause, PluginError):
            hint = f"report it to the authors of {self.distribution}, or set {DISABLE_VARIABLE}={self.name}"
        else:
            hint = reinstall_hint(self.distribution)
        return BrokenPlugin(f"plugin {self} is broken: {self.reason}", hint=hint)

    def info(self) -> PluginInfo:
        return PluginInfo(
            name=self.name,
            distribution=self.distribution,
            version=self.version,
            module=self.module,
            state=self.state,
            reason=self.reason,
            hooks=sorted(self.hooks),
            api=self.api,
            storage=self.schemes("storage"),
            snapshots=self.schemes("snapshots"),
            network=self.schemes("network"),
            clients=self.schemes("clients"),
            state_machine=self.schemes("state_machine"),
            services=self.schemes("services"),
        )

    def __str__(self) -> str:
        version = f" {self.version}" if self.version else ""
        return f"{self.name} ({self.distribution}{version})"


def installed_plugins(entry_points: Iterable[EntryPoint] | None = None) -> list[Plugin]:
    """Return the built-in plugin of raftkit-core, followed by the other installed plugins sorted by name. If
    ``entry_points`` is given, it is used instead of the installed entry points."""
    plugins = _discover() if entry_points is None else [from_entry_point(each) for each in entry_points]
    # An application bundle may have no package metadata, and so no entry points. Add the built-in plugin by hand.
    if not any(plugin.module == CORE_MODULE for plugin in plugins):
        plugins.append(from_module(CORE_MODULE, name=CORE, distribution=CORE_DISTRIBUTION))
    return sorted(plugins, key=lambda plugin: (plugin.module != CORE_MODULE, plugin.name, plugin.distribution))


def _discover() -> list[Plugin]:
    """Return the plugins of all installed distributions. A distribution with unparsable entry points does not hide the
    plugins of the others."""
    from importlib import metadata

    with suppress(*_UNPARSABLE):
        return [from_entry_point(each) for each in metadata.entry_points(group=PROJECT)]
    # Fall back to reading the distributions one by one, which is slower. Of two distributions with the same name, the
    # first on the import path is used.
    found: dict[str, list[Plugin]] = {}
    for distribution in metadata.distributions():
        try:
            found.setdefault(distribution.name, _plugins_of(distribution))
        except Exception as error:
            log.warning("a package in %s has unreadable metadata: %r", distribution.locate_file(""), error)
    return [plugin for plugins in found.values() for plugin in plugins]


def _plugins_of(distribution: Distribution) -> list[Plugin]:
    try:
        return [from_entry_point(each) for each in distribution.entry_points.select(group=PROJECT)]
    except _UNPARSABLE as error:
        if f"[{PROJECT}]" not in (distribution.read_text("entry_points.txt") or ""):
            return []
        problem = f"its entry points cannot be read: {error}"

    def load() -> Any:
        raise PluginError(problem)

    name = distribution.name.removeprefix(f"{PROJECT}-")
    return [Plugin(name, distribution.name, distribution.version, "entry_points.txt", load)]


def from_module(module: str, *, name: str | None = None, distribution: str = APPLICATION) -> Plugin:
    """A plugin given by its dotted module name."""
    return Plugin(name or module, distribution, None, module, lambda: import_module(module))


def from_object(plugin: object) -> Plugin:
    """A plugin given as a module or as any object with hooks."""
    name = getattr(plugin, "__name__", type(plugin).__name__)
    return Plugin(name, APPLICATION, None, name, lambda: plugin)


def from_entry_point(entry_point: EntryPoint) -> Plugin:
    """An installed plugin."""
    distribution = "unknown"
    version = None
    try:
        if entry_point.dist is not None:
            fields = entry_point.dist.metadata
            distribution, version = fields["Name"] or "unknown", fields["Version"]
    except Exception as error:  # damaged metadata of one distribution must not hide the others
        log.debug("no metadata for the plugin %s: %s", entry_point.name, error)

    def load() -> Any:
        check_dependencies(distribution)
        return entry_point.load()

    return Plugin(entry_point.name, distribution, version, entry_point.value, load)


@cache
def check_dependencies(distribution: str) -> None:
    """Check that the dependencies of a package of raftkit's own are new enough; pip only warns about an old one.

    A check that has passed is not repeated, because reading the metadata would block the event loop at each start of a
    node. The modules that were then imported stay the same anyway.

    Raises: ImportError for a dependency that is too old.
    """
    if not any(distribution in by_scheme.values() for by_scheme in PUBLISHED.values()):
        return
    for requirement in [*_required_by(distribution), *_required_by(CORE_DISTRIBUTION)]:
        needed = _AT_LEAST.fullmatch(requirement.replace(" ", ""))
        if needed is None:
            continue
        installed = _version_of(needed["name"])
        if installed is not None and _release(installed) < _release(needed["version"]):
            raise ImportError(f"it needs {needed['name']} {needed['version']} or later, {installed} is installed")


def _required_by(distribution: str) -> list[str]:
    from importlib import metadata

    with suppress(metadata.PackageNotFoundError):  # a bundled application may have no package metadata
        return metadata.requires(distribution) or []
    return []


def _version_of(distribution: str) -> str | None:
    from importlib import metadata

    with suppress(metadata.PackageNotFoundError):
        return metadata.version(distribution)
    return None


def _release(version: str) -> tuple[int, ...]:
    """Return the numbers of a version, without trailing zeros: ``8.2.1rc2`` gives ``(8, 2, 1)``."""
    release = re.split(r"[^\d.]", version)[0].strip(".")
    return tuple(int(number) for number in re.sub(r"(\.0+)+$", "", release).split("."))


def canonical(name: str) -> str:
    """Normalize a distribution name as package indexes do: lower case, with ``-`` for each run of ``-``, ``_`` and
    ``.``."""
    return re.sub(r"[-_.]+", "-", name).lower()


def text_of(error: BaseException) -> str:
    """The first line of an error."""
    text = error.message if isinstance(error, RaftError) else f"{type(error).__name__}: {error}"
    return text.strip().splitlines()[0] if text.strip() else type(error).__name__
