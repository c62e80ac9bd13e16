"""Converts a method's exception to the ``CommandRejected`` that its caller gets."""

from __future__ import annotations

from raftkit_core.errors import CommandRejected
from raftkit_core.util.escaping import escaped

TEXT_CHARACTERS = 64 * 1024
_CAUSES = 16


def refusal_of(error: BaseException) -> CommandRejected:
    """Convert ``error`` to a ``CommandRejected`` that can always be encoded, even if ``str(error)`` fails or is
    huge."""
    name = type(error).__name__
    if isinstance(error, CommandRejected) and type(error).__module__ == CommandRejected.__module__:
        refusal = type(error)(_text(error.message), hint=None if error.hint is None else _text(error.hint))
        refusal.retryable = error.retryable is True
    else:
        refusal = CommandRejected(f"{name}: {_text(error)}")
        refusal.raised = name
    return refusal


def _text(thing: object) -> str:
    try:
        arguments = thing.args if isinstance(thing, BaseException) else ()
        text = arguments[0] if len(arguments) == 1 and isinstance(arguments[0], str) else str(thing)
        return escaped(text[:TEXT_CHARACTERS])
    except MemoryError:
        raise
    except Exception as failure:
        return f"(its text cannot be shown: {type(failure).__name__})"


def may_be_local(error: BaseException | None) -> bool:
    """Whether ``error`` or one of its causes may be specific to this process, so that other nodes may not raise it."""
    for _ in range(_CAUSES):
        if error is None:
            break
        if isinstance(error, OSError | RecursionError | ImportError | MemoryError | BaseExceptionGroup):
            return True
        error = error.__context__ if error.__cause__ is None else error.__cause__
    return False
