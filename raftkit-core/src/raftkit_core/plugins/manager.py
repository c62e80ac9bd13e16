"""Finds plugins by their entry points, loads them when needed, and uses them to create adapters from URLs.

pluggy's own ``load_setuptools_entrypoints`` imports every plugin and stops at the first failure. Here each plugin is
imported only when it may provide a requested URL scheme, and a broken plugin does not affect the others.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

import pluggy

from raftkit_core.admin.client import ClusterClient
from raftkit_core.errors import (
    BadAdapterUrl,
    BrokenPlugin,
    ConfigError,
    DuplicateScheme,
    PluginError,
    RaftError,
    UnknownOption,
    UnknownScheme,
)
from raftkit_core.instrument import Instrument, Instruments
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.plugins import hookspecs as core_hookspecs
from raftkit_core.plugins.hookspecs import PROJECT, DoctorCheck
from raftkit_core.plugins.importing import imported, make_given
from raftkit_core.plugins.install_hints import install_hint, reinstall_hint
from raftkit_core.plugins.plugin import (
    CORE,
    DISABLE_VARIABLE,
    Plugin,
    PluginInfo,
    canonical,
    from_module,
    from_object,
    installed_plugins,
    text_of,
)
from raftkit_core.plugins.registry import (
    APPLICATION,
    KINDS,
    PUBLISHED,
    AdapterChoice,
    AdapterRegistry,
    ClientRegistry,
    Kind,
    NetworkRegistry,
    Registration,
    ServiceRegistry,
    StateMachineRegistry,
    StorageRegistry,
)
from raftkit_core.plugins.trace import TRACE_VARIABLE, Trace, trace_to_stderr
from raftkit_core.plugins.url import AdapterUrl, did_you_mean
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.storage.read_back import set_maker
from raftkit_core.types.adapter import set_plugin_version
from raftkit_core.util.upgrade_hints import outdated_hint

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

    from raftkit_core.config import Config
    from raftkit_core.types.adapter import AdapterContext
    from raftkit_core.types.ids import NodeId


log = logging.getLogger("raftkit.plugins")

ALLOW_VARIABLE = "RAFTKIT_PLUGINS"
STRICT_VARIABLE = "RAFTKIT_STRICT_PLUGINS"

_REGISTRIES: Final[dict[str, type[AdapterRegistry]]] = {
    "raftkit_register_storage": StorageRegistry,
    "raftkit_register_network": NetworkRegistry,
    "raftkit_register_clients": ClientRegistry,
    "raftkit_register_state_machine": StateMachineRegistry,
    "raftkit_register_services": ServiceRegistry,
}
"""The registry class for each hook that registers factories."""


class LoadedPlugins:
    """A set of plugins that creates adapters: storages, networks, clients and state machines. Use it only at start-up,
    because every method may import modules and call hooks.

    Creating an adapter does no IO; IO begins in the adapter's ``open`` or ``serve``. Every method that makes one raises
    ``BadAdapterUrl``, ``UnknownScheme``, ``UnknownOption``, ``DuplicateScheme`` or ``BrokenPlugin``; see :meth:`find`.
    """

    def __init__(
        self,
        plugins: Sequence[Plugin],
        *,
        hookspecs: Sequence[ModuleType] = (),
        allow: Sequence[Sequence[str]] = (),
        disable: Sequence[str] = (),
        strict: bool = False,
        trace: Trace | None = None,
    ) -> None:
        self.strict = strict
        self._trace = trace or Trace()
        self._plugins = list(plugins)
        self._pm = pluggy.PluginManager(PROJECT)
        for spec in (core_hookspecs, *hookspecs):
            self._pm.add_hookspecs(spec)
        for plugin in self._plugins:
            if plugin.is_named(disable):
                plugin.state, plugin.reason = "disabled", f"it is in {DISABLE_VARIABLE} or the [plugins] disable list"
            elif plugin.name != CORE and not all(plugin.is_named(names) for names in allow):
                plugin.state, plugin.reason = "disabled", f"it is not in {ALLOW_VARIABLE} or the [plugins] allow list"

    # --- Making adapters --------------------------------------------------------------------------------------------

    def log_storage(self, url: AdapterChoice[RaftLogStorage], context: AdapterContext) -> RaftLogStorage:
        storage = self._adapter("storage", url, context, RaftLogStorage)
        is_url = isinstance(url, str | AdapterUrl)
        set_maker(storage, (lambda: self.log_storage(url, context)) if is_url else None)
        return storage

    def snapshot_storage(self, url: AdapterChoice[RaftSnapshotStorage], context: AdapterContext) -> RaftSnapshotStorage:
        """Create the snapshot storage that ``url`` names."""
        return self._adapter("snapshots", url, context, RaftSnapshotStorage)

    def paired_snapshot_storage(
        self, storage_url: AdapterChoice[RaftLogStorage], context: AdapterContext
    ) -> RaftSnapshotStorage | None:
        """Create the snapshot storage that belongs to a log storage. Returns None if it has none; the node then keeps
        snapshots as files in ``data_dir``."""
        if not isinstance(storage_url, str | AdapterUrl):
            return None
        parsed = _parsed(storage_url)
        self.find("storage", parsed.scheme)
        found = self.try_find("snapshots", parsed.scheme, load_others=False)
        if found is None or not found.paired:
            return None
        return _make(found, RaftSnapshotStorage, parsed, context)

    def network(self, url: AdapterChoice[RaftNetworkFactory], context: AdapterContext) -> RaftNetworkFactory:
        network = self._adapter("network", url, context, RaftNetworkFactory)
        if (context.secrets or context.security.secret_file) and not (network.accepts_secret or network._adds_tls):
            raise ConfigError(
                "a secret is given, but this network does not use it",
                hint="give the network as https://HOST:PORT, or leave the secret out",
            )
        return network

    def state_machine(self, name: AdapterChoice[RaftStateMachine], context: AdapterContext) -> RaftStateMachine:
        """Create a state machine from a name alone (``kv``), or from a URL with an address and options
        (``sqlite-kv:///path``, ``import:pkg.mod:Attr``)."""
        return self._adapter("state_machine", name, context, RaftStateMachine)

    def service(self, name: str) -> Callable[..., object]:
        """Return the service that a plugin has registered as ``name``, or the one named by ``import:pkg.mod:Attr``."""
        if name.startswith("import:"):
            return cast(Callable[..., object], imported(_parsed(name)))
        return partial(_make, self.find("services", name), object)

    def client(self, endpoints: Sequence[str], options: Mapping[str, Any] | None = None) -> ClusterClient:
        """A client of one cluster. ``HOST:PORT`` alone means ``http://HOST:PORT``. ``options`` go to the plugin.

        Raises: BadAdapterUrl, including when there is no endpoint, or when they belong to different transports.
        """
        urls = [self._endpoint(endpoint) for endpoint in endpoints]
        if not urls:
            raise BadAdapterUrl("no endpoint is given", hint="name one, like http://127.0.0.1:7401")
        found = [self.find("clients", AdapterUrl.parse(url).scheme) for url in urls]
        if len({(known.plugin, known.distribution) for known in found}) > 1:
            raise BadAdapterUrl(
                f"endpoints of different transports: {', '.join(sorted({known.scheme for known in found}))}",
                hint="name endpoints of one cluster, all of one transport",
            )
        return _make(found[0], ClusterClient, urls, dict(options or {}))

    def _endpoint(self, endpoint: str) -> str:
        """``endpoint`` with ``http://`` before a plain ``HOST:PORT``."""
        host, _, port = endpoint.rpartition(":")
        if port.isdigit() and host and "://" not in endpoint and "/" not in host:
            scheme = host.lower()
            if not scheme.isidentifier() or self.try_find("clients", scheme) is None:
                return f"http://{endpoint}"
        return endpoint

    def _adapter[T](self, kind: Kind, url: AdapterChoice[T], context: AdapterContext, interface: Callable[..., T]) -> T:
        if not isinstance(url, str | AdapterUrl):
            return cast(T, make_given(url, f"{kind}={_name_of(url)}", {"context": context}, cast(type[Any], interface)))
        parsed = _parsed(url)
        found = self.find(kind, parsed.scheme)
        adapter = _make(found, interface, parsed, context)
        if parsed.scheme != "import":  # that scheme belongs to the core, but the adapter does not
            set_plugin_version(adapter, next(each.version for each in self._plugins if found in each.registrations))
        return adapter

    # --- Calling the other hooks ------------------------------------------------------------------------------------

    def instruments(self, node_id: NodeId, config: Config) -> Instruments:
        """Return the instruments, objects that observe a node's activity, that all plugins provide for a node. Loads
        all plugins. A plugin that fails is logged and contributes none."""
        found: list[Instrument] = []
        for _, given in self.call_each("raftkit_instruments", node_id=node_id, config=config):
            found += [given] if isinstance(given, Instrument) or hasattr(given, "collect") else given
        return Instruments(found)

    def doctor_checks(self) -> list[DoctorCheck]:
        """The checks of every plugin. Loads all plugins."""
        return [check for _, checks in self.call_each("raftkit_doctor_checks") for check in checks]

    def call_each(self, hook: str, **arguments: object) -> list[tuple[PluginInfo, Any]]:
        """Call ``hook`` on each plugin in turn, and return each result with the plugin that gave it. Loads all plugins.

        A plugin that raises gives no result, is logged, and keeps the failure as its ``reason``.

        Raises:
            BrokenPlugin: a plugin raised and ``strict`` is set.
        """
        self.load_all()
        results: list[tuple[PluginInfo, Any]] = []
        for plugin in list(self._plugins):
            if plugin.state == "active" and hook in plugin.hooks:
                info = plugin.info()
                try:
                    results += [(info, result) for result in self._call(plugin, hook, **arguments)]
                except Exception as error:
                    plugin.reason = f"{hook} failed: {text_of(error)}"
                    plugin.cause = error
                    if self.strict:
                        raise plugin.error() from error
                    log.warning("plugin %s: %s", plugin, plugin.reason)
        return results

    # --- Finding plugins --------------------------------------------------------------------------------------------

    def plugins(self) -> list[PluginInfo]:
        """Every plugin in its current state. Loads none; call :meth:`load_all` first to learn what each provides."""
        return [plugin.info() for plugin in self._plugins]

    def schemes(self, kind: Kind) -> list[str]:
        """Return the URL schemes or names that the plugins provide for one ``kind`` of adapter, such as "storage".
        Loads all plugins."""
        self.load_all()
        return self._known_schemes(kind)

    def find(self, kind: Kind, scheme: str) -> Registration:
        """Return the registration of ``scheme``. Loads the plugin of that name first, the others only if needed.

        Raises:
            UnknownScheme: no plugin provides it; the error lists known schemes and, for raftkit's own, what to install.
            BrokenPlugin: the plugin of that name cannot be loaded.
            DuplicateScheme: several plugins provide it.
        """
        found = self.try_find(kind, scheme)
        if found is None:
            raise self._unknown(kind, scheme)
        return found

    def try_find(self, kind: Kind, scheme: str, *, load_others: bool = True) -> Registration | None:
        """Like :meth:`find`, but None if nobody provides ``scheme``. Raises: BrokenPlugin, DuplicateScheme.

        ``load_others=False`` asks only the plugin of that name and those that are loaded already.
        """
        # Load the plugin that is named after the scheme, even if another plugin already provides the scheme. Otherwise
        # the detection of a duplicate would depend on which schemes were requested earlier.
        for plugin in self._plugins:
            if plugin.probably_provides(kind, scheme):
                self._load(plugin)
                if plugin.state == "broken":
                    raise plugin.error() from plugin.cause
        found = self._registered(kind, scheme)
        if not found and load_others:
            self.load_all()
            found = self._registered(kind, scheme)
        if len(found) > 1:
            raise _duplicate(found)
        return found[0] if found else None

    def _registered(self, kind: Kind, scheme: str) -> list[Registration]:
        registrations = (known for plugin in self._plugins for known in plugin.registrations)
        return [known for known in registrations if (known.kind, known.scheme) == (kind, scheme)]

    def _known_schemes(self, kind: Kind) -> list[str]:
        return sorted({scheme for plugin in self._plugins for scheme in plugin.schemes(kind)})

    # --- Loading plugins --------------------------------------------------------------------------------------------

    def add_plugin(self, plugin: object) -> None:
        """Load a plugin that need not be installed: a module, an object with hooks, or the dotted name of a module.

        Raises: BrokenPlugin if it cannot be loaded.
        """
        new = from_module(plugin) if isinstance(plugin, str) else from_object(plugin)
        self._plugins.append(new)
        self._load(new)
        if new.state == "broken":
            raise new.error() from new.cause

    def load_all(self) -> None:
        """Load every plugin that is not disabled. Raises: BrokenPlugin if one is broken and ``strict`` is set."""
        for plugin in list(self._plugins):
            self._load(plugin)

    def check_pending(self) -> None:
        """Load every plugin and raise on the first problem. For the tests of a plugin.

        Raises:
            BrokenPlugin: the first plugin that cannot be loaded, or has a hook that does not exist.
        """
        self.load_all()
        for plugin in self._plugins:
            if plugin.state == "broken" or plugin.cause is not None:
                raise plugin.error() from plugin.cause
        try:
            self._pm.check_pending()
        except pluggy.PluginValidationError as error:
            raise BrokenPlugin(str(error)) from error

    def _load(self, plugin: Plugin) -> None:
        if plugin.state != "available":
            return
        try:
            with self._trace.step(str(plugin), f"import {plugin.module}"):
                loaded = plugin.load()
            twin = next((known for known in self._plugins if known.state == "active" and known.loaded is loaded), None)
            if twin is not None:  # the same plugin is installed and was also passed as an object
                plugin.state, plugin.reason = "disabled", f"it is loaded already, as {twin}"
                return
            self._register(plugin, loaded)
            plugin.registrations = self._registrations_of(plugin)
            plugin.state = "active"
        except (Exception, SystemExit) as error:  # a module may do anything while it is imported
            plugin.state, plugin.reason, plugin.cause = "broken", text_of(error), error
            if plugin.loaded is not None and self._pm.is_registered(plugin.loaded):
                self._pm.unregister(plugin.loaded)
            log.debug("plugin %s is broken: %s", plugin, plugin.reason)
            if self.strict:
                raise plugin.error() from error

    def _register(self, plugin: Plugin, loaded: Any) -> None:
        """Make the hooks of ``loaded`` known to pluggy. Raises: PluginError for a hook that would never be called."""
        # Pluggy keeps plugins in sets: an unhashable plugin must fail now, not during another plugin's hook.
        hash(loaded)
        plugin.loaded = loaded
        plugin.check_api()
        self._pm.register(loaded, name=f"{plugin.distribution}:{plugin.name}:{id(plugin):x}")
        known = [name for name in vars(self._pm.hook) if not name.startswith("_") and getattr(self._pm.hook, name).spec]
        for caller in self._pm.get_hookcallers(loaded) or ():
            plugin.hooks.append(caller.name)
            implementations = [found for found in caller.get_hookimpls() if found.plugin is loaded]
            if not caller.has_spec() and not all(found.optionalhook for found in implementations):
                nearest = did_you_mean(caller.name, known)
                raise PluginError(
                    f"it has a hook {caller.name!r}, which nobody calls"
                    + (f"; did you mean {nearest}?" if nearest else f"; known hooks: {', '.join(sorted(known))}")
                )
        for name in known:
            if name not in plugin.hooks and callable(getattr(loaded, name, None)):
                raise PluginError(f"its {name} lacks @hookimpl, so that nobody would call it")

    def _registrations_of(self, plugin: Plugin) -> list[Registration]:
        found: list[Registration] = []
        for hook, make_registry in _REGISTRIES.items():
            if hook in plugin.hooks:
                registry = make_registry(plugin.name, plugin.distribution)
                self._call(plugin, hook, registry=registry)
                found += registry.registrations
        return found

    def _call(self, plugin: Plugin, hook: str, **arguments: object) -> list[Any]:
        others = [known for known in self._pm.get_plugins() if known is not plugin.loaded]
        with self._trace.step(str(plugin), hook) as step:
            results: list[Any] = self._pm.subset_hook_caller(hook, others)(**arguments)
            step.gave(arguments.get("registry"), results)
        return results

    # --- Explaining an unknown scheme -------------------------------------------------------------------------------

    def _unknown(self, kind: Kind, scheme: str) -> UnknownScheme:
        known = self._known_schemes(kind)
        hints = [
            f"plugin {plugin} is disabled: {plugin.reason}"
            for plugin in self._plugins
            if plugin.probably_provides(kind, scheme) and plugin.state == "disabled"
        ]
        published = PUBLISHED[kind].get(scheme)
        missing = ""
        if published and not any(canonical(plugin.distribution) == published for plugin in self._plugins):
            hints.append(install_hint(published))
            missing = f"; it comes with {published}, which is not installed"
        elif published and not hints and (outdated := outdated_hint(published)):
            hints.append(outdated)
        if not hints:
            hints += self._guesses(kind, scheme, known)
        broken = [f"{plugin}: {plugin.reason}" for plugin in self._plugins if plugin.state == "broken"]
        if broken:
            hints.append(f"broken plugins, which may provide it: {'; '.join(broken)}")
        return UnknownScheme(
            f"no {KINDS[kind]} is called {scheme!r}; known: {', '.join(known) or 'none'}{missing}",
            hint="; ".join(hints) or "raftkit plugins list",
        )

    def _guesses(self, kind: Kind, scheme: str, known: list[str]) -> list[str]:
        nearest = did_you_mean(scheme, known + [name for name in PUBLISHED[kind] if name not in known])
        if nearest:
            return [f"did you mean {nearest}?"]
        for other in KINDS:
            if other != kind and self._registered(other, scheme):
                return [f"{scheme} is a {KINDS[other]}, not a {KINDS[kind]}"]
        if kind == "storage" and re.search(r"\.(db|sqlite3?)\Z", scheme):
            return [f"for a file write sqlite:{scheme}"]
        if kind == "state_machine":
            return ["for a class write import:MODULE:CLASS", "raftkit plugins list"]
        return []


def load_plugins(
    extra: Iterable[object] = (),
    *,
    hookspecs: Sequence[ModuleType] = (),
    allow: Sequence[str] | None = None,
    disable: Sequence[str] = (),
    strict: bool | None = None,
    entry_points: Iterable[EntryPoint] | None = None,
    environ: Mapping[str, str] | None = None,
    trace: Trace | None = None,
) -> LoadedPlugins:
    """A new set of the installed plugins and of ``extra`` (see :meth:`LoadedPlugins.add_plugin`).

    ``extra`` is loaded at once and always used, the others when they are needed. A plugin is named by its entry point
    or its distribution. It is used if every allow list that is given contains it, and no disable list does; the
    built-in plugin ``core`` need not be in an allow list.

    Args:
        hookspecs: Modules with further hooks (the command line has one).
        allow: An allow list. ``RAFTKIT_PLUGINS`` is a second allow list; if that variable is set but empty, it allows
            only ``core``.
        disable: Added to ``RAFTKIT_DISABLE_PLUGINS``.
        strict: Load every plugin at once and raise if one is broken. Also ``RAFTKIT_STRICT_PLUGINS=1``.
        entry_points: Replaces the installed ones.
        environ: Replaces ``os.environ``.
        trace: Gets every import and hook call. ``RAFTKIT_TRACE_PLUGINS=1`` prints them on standard error.

    Raises:
        BrokenPlugin: one of ``extra`` cannot be loaded, or any plugin if strict.
    """
    environ = os.environ if environ is None else environ
    allow_lists = [] if allow is None else [list(allow)]
    if ALLOW_VARIABLE in environ:
        allow_lists.append(_split(environ[ALLOW_VARIABLE]))
    if strict is None:
        strict = _is_set(environ, STRICT_VARIABLE)
    if trace is None and _is_set(environ, TRACE_VARIABLE):
        trace = Trace(trace_to_stderr)
    loaded = LoadedPlugins(
        installed_plugins(entry_points),
        hookspecs=hookspecs,
        allow=allow_lists,
        disable=[*disable, *_split(environ.get(DISABLE_VARIABLE, ""))],
        strict=strict,
        trace=trace,
    )
    for plugin in extra:
        loaded.add_plugin(plugin)
    if strict:
        loaded.check_pending()
    return loaded


def _make[T](found: Registration, interface: Callable[..., T], *arguments: object) -> T:
    """Call the factory. Raises: BrokenPlugin if it fails or makes anything but an ``interface``."""
    noun = KINDS[found.kind]
    where = f"plugin {found.plugin} ({found.distribution})"
    try:
        made = found.factory(*arguments)
    except UnknownOption as error:
        if outdated := outdated_hint(canonical(found.distribution)):
            error.hint = "; or ".join(filter(None, (error.hint, outdated)))
        raise
    except RaftError:
        raise
    except Exception as error:
        raise BrokenPlugin(
            f"{where} cannot make its {noun} {found.scheme!r}: {text_of(error)}",
            hint=None if found.distribution == APPLICATION else reinstall_hint(found.distribution),
        ) from error
    wanted: Any = interface  # mypy accepts an abstract class only as a callable, but isinstance needs a type
    if wanted is RaftStateMachine and isinstance(made, type) and hasattr(made, "__raftkit__"):
        made = make_given(made, where, {}, wanted)
    if not isinstance(made, wanted):
        is_class = isinstance(made, type)
        what = f"the class {_name_of(made)}" if is_class else f"a {type(made).__name__}"
        raise BrokenPlugin(
            f"{where}: the factory of {noun} {found.scheme!r} returned {what}, which is not a {wanted.__name__}",
            hint="return an instance" if is_class else f"derive it from {wanted.__module__}.{wanted.__name__}",
        )
    return cast(T, made)


def _duplicate(found: Sequence[Registration]) -> DuplicateScheme:
    owners = " and ".join(sorted(f"{known.plugin} ({known.distribution})" for known in found))
    installed = sorted({known.distribution for known in found} - {APPLICATION})
    return DuplicateScheme(
        f"the {KINDS[found[0].kind]} {found[0].scheme!r} is registered by several plugins: {owners}",
        hint=f"disable all but one of them, as in {DISABLE_VARIABLE}={installed[-1]}"
        if installed
        else "give plugins= only one of them",
    )


def _name_of(given: object) -> str:
    return getattr(given, "__qualname__", None) or type(given).__name__


def _parsed(url: str | AdapterUrl) -> AdapterUrl:
    return url if isinstance(url, AdapterUrl) else AdapterUrl.parse(url)


def _is_set(environ: Mapping[str, str], variable: str) -> bool:
    return environ.get(variable, "").strip().lower() in ("1", "true", "yes", "on")


def _split(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]
