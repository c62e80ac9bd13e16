"""Recognises calls whose results depend on the process that makes them: on its clock, on chance or on I/O."""

import io
import sys
from collections.abc import Callable
from functools import cache, partial
from random import Random, getrandbits
from types import FrameType
from typing import Any

from raftkit_core.replicated.encoding.models import COPY_METHOD
from raftkit_core.replicated.encoding.values import comparable
from raftkit_core.util.profiling import in_new_thread, profiled
from raftkit_core.util.shortage import raise_if_shortage

_SHARED_STREAM = getattr(getrandbits, "__self__", None)
"""The generator behind the functions of the module ``random``."""
_CLOCK = "reads the clock"
_CHANCE = "depends on chance"
_IO = "does I/O"
_MODULES = dict.fromkeys(("posix", "nt", "_io", "io", "_socket", "socket", "_sqlite3", "sqlite3"), _IO)
_BUILTINS = {"open": _IO, "input": _IO, "id": "depends on an address in memory", "hash": "depends on a hash"}
_TIMELESS = frozenset(("strftime", "strptime", "gmtime"))
_ON_TEXT = frozenset(("fspath", "_path_normpath", "_path_splitroot", "_path_splitroot_ex"))
"""Built-in functions that ``os.path`` calls only to process strings. They do no I/O, so commands may call them."""


def verdict_on(function: Any, caller: FrameType) -> str | None:
    """Return why a command must not call this built-in function, or None if it may."""
    owner = getattr(function, "__self__", None)
    module, name = getattr(function, "__module__", None) or type(owner).__module__, function.__name__
    if module == "time":
        return None if name in _TIMELESS else _CLOCK
    if getattr(owner, "__module__", None) == "datetime" and name in ("now", "utcnow", "today"):
        return _CLOCK
    if owner is _SHARED_STREAM or name == "urandom":
        return _CHANCE
    if isinstance(owner, io.StringIO | io.BytesIO) or name in _ON_TEXT:
        return None
    if name in ("id", "hash") and _is_bookkeeping(caller):
        return None
    return _BUILTINS.get(name) if module == "builtins" else _MODULES.get(module)


def _is_bookkeeping(caller: FrameType) -> bool:
    """Whether ``caller`` uses ``id`` or ``hash`` harmlessly: to hash, show or copy, or in the standard library."""
    is_harmless = caller.f_code.co_name in ("__hash__", "__repr__", "__deepcopy__", COPY_METHOD)
    return is_harmless or package_of(caller) in sys.stdlib_module_names


def package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


@cache
def varies(factory: Callable[[], Any]) -> bool:
    """Whether a ``default_factory`` may give another value on another day or in another process."""
    return factory not in (list, dict, set) and in_new_thread(_varies, factory)


def _varies(factory: Callable[..., Any]) -> bool:
    verdicts = []

    def on_event(frame: FrameType, event: str, called: Any) -> None:
        if event == "c_call":
            verdicts.append(verdict_on(called, frame))

    function, args, kwargs = (
        (factory.func, factory.args, factory.keywords) if type(factory) is partial else (factory, (), {})
    )
    try:
        function(*args, **kwargs)  # the first call may import or cache something
        with profiled(on_event):
            first = function(*args, **kwargs)
        return not {_CLOCK, _CHANCE, _IO}.isdisjoint(verdicts) or comparable(first) != comparable(factory())
    except Exception as error:  # it may need the other fields of a pydantic model
        raise_if_shortage(error)
        return True


def draws_numbers(function: Callable[[], Any]) -> bool:
    """Call ``function``, and return whether it has drawn a random number, even from a generator with a seed."""
    called: list[Any] = []

    def run() -> None:
        with profiled(lambda frame, event, each: called.append(each) if event == "c_call" else None):
            function()

    in_new_thread(run)
    return any(isinstance(getattr(each, "__self__", None), Random) or each.__name__ == "urandom" for each in called)
