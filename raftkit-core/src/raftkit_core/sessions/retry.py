"""Decides what to report for a session write that was sent several times with the same sequence number: that it was
applied, that it was not, or that this is unknown.

A response that comes from applying the entry is final: a result, a rejection by the state machine, or the remembered
result of an earlier attempt. An error raised before the entry reached the log covers only that attempt: an earlier
attempt without a response may have been applied, or may still be.
"""

from __future__ import annotations

from raftkit_core.errors import CommandRejected, OutcomeUnknown, RaftError, ResultForgotten


def is_result(error: RaftError) -> bool:
    """Whether ``error`` comes from applying the write: sent again, it would end the same way."""
    return error.outcome == "applied" or isinstance(error, CommandRejected)


class Attempts:
    """Tracks the failed attempts of one session write, and decides whether to retry and which error to report."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._lost: RaftError | None = None

    @property
    def is_uncertain(self) -> bool:
        """Whether an attempt got no response."""
        return self._lost is not None

    def failed(self, error: RaftError) -> RaftError | None:
        """Record a failed attempt. Returns None to retry, else the error for the caller."""
        if is_result(error) or isinstance(error, ResultForgotten):
            return error
        if error.outcome == "unknown":
            self._lost = error
            return None
        return None if error.retryable else self.given_up(error)

    def given_up(self, error: RaftError) -> RaftError:
        """Return the error to report when the write is not retried any more. If any attempt got no response, the write
        may have been applied, so the error is ``OutcomeUnknown``; otherwise it is ``error``."""
        if self._lost is None:
            return error
        why = self._lost.message if error is self._lost else f"{self._lost.message}; then {error.message}"
        unknown = OutcomeUnknown(f"{self._what} may or may not have been applied: {why}")
        unknown.__cause__ = error
        return unknown


__all__ = ["Attempts"]
