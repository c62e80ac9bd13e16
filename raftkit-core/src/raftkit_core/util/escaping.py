"""Escapes lone surrogates in the text of an application's exception, so that the text can be written as UTF-8."""

from __future__ import annotations

import logging
from contextlib import suppress


def escaped(text: str) -> str:
    """Replace lone surrogates, which UTF-8 cannot encode, by their escape sequences."""
    return text.encode(errors="backslashreplace").decode()


def escape_traceback(record: logging.LogRecord) -> bool:
    """A logging filter that escapes the traceback of ``record`` if a handler could not write it as UTF-8."""
    if record.exc_info:
        with suppress(Exception):  # if formatting fails here, it also fails in the handler, which reports it
            text = logging.Formatter().formatException(record.exc_info)
            if escaped(text) != text:
                record.exc_text = escaped(text)
    return True
