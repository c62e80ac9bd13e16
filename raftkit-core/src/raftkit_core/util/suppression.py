"""Reads and sets OpenTelemetry's switches for suppressing spans. It has no documented interface for them, so only this
module knows their keys. Nothing here imports OpenTelemetry."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def _context_and_key(name: str) -> tuple[Any, str | None]:
    context = sys.modules.get("opentelemetry.context")
    return context, getattr(context, name, None)


def is_suppressed() -> bool:
    context, key = _context_and_key("_SUPPRESS_INSTRUMENTATION_KEY")
    return key is not None and bool(context.get_value(key) or context.get_value("suppress_instrumentation"))


@contextmanager
def without_http_spans() -> Iterator[None]:
    """The spans of aiohttp's instrumentors would show keys in URLs, and an error for each dial of a dead peer."""
    context, key = _context_and_key("_SUPPRESS_HTTP_INSTRUMENTATION_KEY")
    token = key and context.attach(context.set_value(key, True))
    try:
        yield
    except GeneratorExit:  # the collector closes an abandoned coroutine in any context
        token = None
        raise
    finally:
        if token:
            context.detach(token)
