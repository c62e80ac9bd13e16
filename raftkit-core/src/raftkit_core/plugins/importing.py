"""Adapters that the application defines without a plugin: an object, a class, or ``import:pkg.module:Attr``."""

from __future__ import annotations

import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Mapping
from importlib import import_module
from traceback import extract_tb
from typing import TYPE_CHECKING, Any

from raftkit_core.errors import BadAdapterUrl, BrokenPlugin, RaftError
from raftkit_core.plugins.url import AdapterUrl, did_you_mean
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.util.upgrade_hints import ENVIRONMENT

if TYPE_CHECKING:
    from raftkit_core.types.adapter import AdapterContext


def make_imported(url: AdapterUrl, context: AdapterContext, interface: type[Any]) -> Any:
    """The adapter that ``url`` names; see :func:`make_given`. The attribute in the URL may be a dotted path. Only a
    callable that takes ``url`` can have options (``?limit=3``).

    Raises:
        BadAdapterUrl: the URL lacks the module or the attribute.
        BrokenPlugin: the import fails, the attribute does not exist, or :func:`make_given` raises it.
        UnknownOption: there are options, and the callable does not take ``url``.
    """
    found = imported(url)
    if isinstance(found, interface) or "url" not in _parameters(found):
        url.require_no_options()
    return make_given(found, str(url), {"url": url, "context": context}, interface)


def imported(url: AdapterUrl) -> Any:
    """The object that an ``import:`` URL names. Raises: BadAdapterUrl, BrokenPlugin."""
    module_name, attribute = import_target(url)
    return _attribute_of(_import(module_name, url), attribute, url)


def import_target(url: AdapterUrl) -> tuple[str, str]:
    """Return the names of the module and the attribute in an ``import:`` URL. Raises: BadAdapterUrl."""
    module_name, separator, attribute = url.path.partition(":")
    if not separator or not all(part.isidentifier() for part in f"{module_name}.{attribute}".split(".")):
        raise BadAdapterUrl(f"{url} names no object", hint="write import:package.module:Name")
    return module_name, attribute


def make_given(found: Any, name: str, arguments: Mapping[str, Any], interface: type[Any]) -> Any:
    """Return ``found`` if it is an instance of ``interface``. Otherwise ``found`` must be a class or function that
    returns such an instance. It is called with only those keyword ``arguments`` that its signature names.

    Raises: BrokenPlugin, which mentions ``name``, if ``found`` gives no such instance or the call fails. A RaftError
    from the call is raised unchanged.
    """
    if interface is RaftStateMachine:
        from raftkit_core.replicated.machine import machine_maker

        found = machine_maker(found)
    if isinstance(found, interface):
        return found
    if not callable(found):
        raise BrokenPlugin(f"{name} is {type(found).__name__}, neither a {interface.__name__} nor anything to call")
    made = _call(found, name, arguments)
    if not isinstance(made, interface):
        raise BrokenPlugin(
            f"{name} gives a {type(made).__name__}, which is not a {interface.__name__}",
            hint=f"derive it from {interface.__module__}.{interface.__name__}",
        )
    return made


def _import(module_name: str, url: AdapterUrl) -> Any:
    try:
        return import_module(module_name)
    except ModuleNotFoundError as error:
        missing = error.name or module_name
        if module_name == missing or module_name.startswith(missing + "."):
            raise BrokenPlugin(
                f"{url}: there is no module {missing!r}",
                hint=f"install it in {ENVIRONMENT}, or set PYTHONPATH to the folder that holds it",
            ) from error
        raise BrokenPlugin(
            f"{url}: {module_name} needs the module {missing!r}", hint=f"install it in {ENVIRONMENT}"
        ) from error
    except (Exception, SystemExit) as error:
        raise BrokenPlugin(
            f"{url}: importing {module_name} failed: {type(error).__name__}: {error}",
            hint=getattr(error, "hint", None) or _import_hint(error),
        ) from error


def _import_hint(error: BaseException) -> str:
    frames = [each for each in extract_tb(error.__traceback__) if each.name == "<module>"]
    place = f"see line {frames[-1].lineno} of {frames[-1].filename}; " if frames else ""
    return f"{place}the import must work here, with the packages and environment variables that the nodes have"


def _attribute_of(module: Any, attribute: str, url: AdapterUrl) -> Any:
    found = module
    for part in attribute.split("."):
        try:
            found = getattr(found, part)
        except AttributeError as error:
            nearest = did_you_mean(part, [name for name in dir(found) if not name.startswith("_")])
            file = getattr(sys.modules.get(module.__name__), "__file__", None) or module.__name__
            raise BrokenPlugin(
                f"{url}: {module.__name__} has no {attribute!r}" + (f"; did you mean {nearest!r}?" if nearest else ""),
                hint=f"the module was found at {file}",
            ) from error
    return found


def _call(found: Callable[..., Any], name: str, arguments: Mapping[str, Any]) -> Any:
    parameters = _parameters(found)
    try:
        return found(**{key: value for key, value in arguments.items() if key in parameters})
    except RaftError:
        raise
    except Exception as error:
        hint = f"it gets those of the keyword arguments {' and '.join(arguments)} that it names, and nothing else"
        if inspect.isabstract(found):
            hint = f"add to the class: {', '.join(sorted(getattr(found, '__abstractmethods__', ())))}"
        raise BrokenPlugin(f"{name} failed: {type(error).__name__}: {error}", hint=hint) from error


def _parameters(found: Any) -> frozenset[str]:
    """The names of the keyword arguments that ``found`` takes."""
    try:
        parameters = inspect.signature(found, annotation_format=Format.FORWARDREF).parameters.values()
    except TypeError, ValueError:  # not callable, or a builtin without a signature
        return frozenset()
    return frozenset(each.name for each in parameters if each.kind is not each.POSITIONAL_ONLY)
