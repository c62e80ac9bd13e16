"""Shows the calls of clients and embedded nodes as OpenTelemetry spans, by its conventions for database clients."""

from __future__ import annotations

import inspect
from asyncio import CancelledError
from collections.abc import Callable, Sized
from contextlib import ExitStack
from functools import partial, wraps
from importlib.metadata import version
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftkit_core.errors import ConfigError, RaftError, WaitTimeout
from raftkit_core.replicated.schema import MethodCall
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_core.util.spans import CALLS, TracedClass, internal, is_internal, on_new_class, traced_classes
from raftkit_core.util.suppression import is_suppressed

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer, TracerProvider

_wrapped = ExitStack()


class RaftkitInstrumentor:
    """``RaftkitInstrumentor().instrument()`` turns tracing on for the whole process. ``opentelemetry-instrument`` does
    that by itself.

    A span has these attributes:

    - ``db.system.name``: ``raftkit``.
    - ``db.operation.name``: the call, such as ``kv_get``, or the method of your class.
    - ``db.operation.batch.size``: the number of items in ``write_many``, ``kv_get_many`` or ``kv_transaction``, if
      there are several.
    - ``db.namespace``: the group, unless it is the default one.
    - ``server.address``, ``server.port``: the node that last answered the client; not for locks and other waits.
    - ``error.type``, ``db.response.status_code``: the code of a ``RaftError``. Another exception has only
      ``error.type``, its class.
    - ``raftkit.outcome``: after a ``RaftError`` or a cancellation, ``not_applied``, ``unknown`` or ``applied``.

    Keep-alives, watches and the requests that a node serves have no span. The timeout of ``take()`` or ``until()`` is
    not an error.
    """

    def instrument(self, *, tracer_provider: TracerProvider | None = None, **ignored: object) -> None:
        """Trace with ``tracer_provider``, by default the global one. Raises: ConfigError without OpenTelemetry."""
        try:
            from opentelemetry.trace import get_tracer
        except ImportError as error:
            raise ConfigError(
                "tracing needs the package opentelemetry-api", hint="pip install opentelemetry-api"
            ) from error
        self.uninstrument()
        wrap = partial(_wrap_class, get_tracer("raftkit", version("raftkit-core"), tracer_provider))
        for each in traced_classes:
            wrap(each)
        on_new_class.append(wrap)

    def uninstrument(self, **ignored: object) -> None:
        """Turn tracing off."""
        on_new_class.clear()
        _wrapped.close()


def _wrap_class(tracer: Tracer, marked: TracedClass) -> None:
    owner = marked.owner
    for name in CALLS | marked.named.keys():
        if inspect.iscoroutinefunction(method := getattr(owner, name, None)):
            _wrapped.callback(
                partial(setattr, owner, name, method) if name in vars(owner) else partial(delattr, owner, name)
            )
            setattr(owner, name, _with_span(tracer, marked, name, method))


def _with_span(tracer: Tracer, marked: TracedClass, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    from opentelemetry.trace import SpanKind, StatusCode

    @wraps(method)
    async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_internal.get() or is_suppressed():
            return await method(self, *args, **kwargs)
        first = args[0] if args else None
        operation = marked.named[name](self, *args, **kwargs) if name in marked.named else _operation(name, first)
        attributes: dict[str, str | int] = {"db.system.name": "raftkit", "db.operation.name": operation}
        if name.endswith(("_many", "_transaction")) and isinstance(first, Sized) and len(first) > 1:
            attributes["db.operation.batch.size"] = len(first)
        # The text of an exception may quote a key or a value.
        with (
            tracer.start_as_current_span(
                operation,
                kind=SpanKind.CLIENT,
                attributes=attributes,
                record_exception=False,
                set_status_on_exception=False,
            ) as span,
            internal(),
        ):
            try:
                return await method(self, *args, **kwargs)
            except (Exception, CancelledError) as error:
                if not (isinstance(error, WaitTimeout) and name == "_run"):  # such as take() from an empty queue
                    span.set_status(StatusCode.ERROR)
                    span.set_attributes(_failure(error))
                raise
            finally:
                if span.is_recording():
                    _set_target(span, operation, *marked.target(self))

    return call


def _operation(name: str, first: object) -> str:
    if isinstance(first, MethodCall):
        return type(first).__name__
    return first if name in ("call_command", "call_query") and isinstance(first, str) else name


def _failure(error: BaseException) -> dict[str, str]:
    if isinstance(error, CancelledError):
        return {"error.type": "CancelledError", "raftkit.outcome": "unknown"}
    if not isinstance(error, RaftError):
        return {"error.type": type(error).__qualname__}
    return {"error.type": error.code, "db.response.status_code": error.code, "raftkit.outcome": error.outcome}


def _set_target(span: Span, operation: str, group: str | None, url: str | None) -> None:
    """A client knows these only after the call."""
    if group is not None and group != DEFAULT_GROUP:
        span.set_attribute("db.namespace", group)
        span.update_name(f"{operation} {group}")
    if url is not None and (parts := urlsplit(url)).hostname:
        span.set_attribute("server.address", parts.hostname)
        if parts.port:
            span.set_attribute("server.port", parts.port)


__all__ = ["RaftkitInstrumentor"]
