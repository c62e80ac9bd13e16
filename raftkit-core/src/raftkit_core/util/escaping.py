"""Escapes the text of an application's exception, so that it can be written as UTF-8 and cannot forge a log line."""

import logging
from contextlib import suppress


def escaped(text: str) -> str:
    """Replace lone surrogates, which UTF-8 cannot encode, by their escape sequences."""
    return text.encode(errors="backslashreplace").decode()


def escape_traceback(record: logging.LogRecord) -> bool:
    """A logging filter for records that may quote users' text, whichever handler an application has. It escapes control
    characters and lone surrogates. The message stays on one line."""
    with suppress(Exception):  # if formatting fails here, it also fails in the handler, which reports it
        if not (message := record.getMessage()).isprintable():
            record.msg = _printable(message)
            record.args = None
        if record.exc_info:
            text = logging.Formatter().formatException(record.exc_info)
            if (shown := "\n".join(map(_printable, text.split("\n")))) != text:
                record.exc_text = shown
    return True


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)
