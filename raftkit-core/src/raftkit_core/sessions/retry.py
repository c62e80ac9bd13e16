"""Finds the outcome of a session write that was sent several times with one serial.

An answer that comes from applying the entry is final: a result, a refusal of the machine, or the remembered outcome of
an earlier attempt. A refusal before the log is about *its* attempt only: an earlier one without an answer may have been
applied, or may still be.
"""

from __future__ import annotations

from raftkit_core.errors import CommandRejected, OutcomeUnknown, RaftError, ResultForgotten


def is_result(error: RaftError) -> bool:
    """Whether ``error`` comes from applying the write: sent again, it would end the same way."""
    return error.outcome == "applied" or isinstance(error, CommandRejected)


class Attempts:
    """All attempts of one session write."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._lost: RaftError | None = None

    @property
    def is_uncertain(self) -> bool:
        """Whether an attempt got no answer."""
        return self._lost is not None

    def failed(self, error: RaftError) -> RaftError | None:
        """An attempt ended with ``error``. Returns None to send it again, else the error for the caller."""
        if is_result(error) or isinstance(error, ResultForgotten):
            return error
        if error.outcome == "unknown":
            self._lost = error
            return None
        return None if error.retryable else self.given_up(error)

    def given_up(self, error: RaftError) -> RaftError:
        """Return the error after the last attempt. It is definite only if every attempt was refused."""
        if self._lost is None:
            return error
        why = self._lost.message if error is self._lost else f"{self._lost.message}; then {error.message}"
        unknown = OutcomeUnknown(
            f"{self._what} may or may not have been applied: {why}", hint="read the state before you write it again"
        )
        unknown.__cause__ = error
        return unknown
