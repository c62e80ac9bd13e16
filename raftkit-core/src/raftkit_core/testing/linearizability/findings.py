"""The results of the checkers: single findings, and a report with the overall verdict."""

from collections.abc import Sequence
from typing import Literal

import msgspec

from raftkit_core.testing.linearizability.history import Operation

Verdict = Literal["linearizable", "violation", "undecided"]
"""The result of a check. ``undecided`` means that the search for a valid order of operations reached its step limit, so
the history has not passed."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One violation: the check that found it, its key, and the operations that show it."""

    check: str
    key: str
    message: str
    operations: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return "\n".join([f"{self.check}: {self.message}", *(f"    {operation}" for operation in self.operations)])


class Report(msgspec.Struct, kw_only=True):
    """The result of checking a history. It is true only if the history has passed."""

    verdict: Verdict = "linearizable"
    findings: list[Finding] = []
    undecided: list[str] = []
    """Keys for which the search for a valid order of operations reached its step limit without a result."""
    operations: int = 0
    outcomes: dict[str, int] = {}
    keys: int = 0
    decided_by: dict[str, int] = {}
    """The number of keys whose verdict each checker gave, by the name of the checker."""
    steps: int = 0
    """Total number of steps that the search for a valid order of operations took, over all keys."""

    @property
    def is_pass(self) -> bool:
        return self.verdict == "linearizable"

    def __bool__(self) -> bool:
        return self.is_pass

    @property
    def answered(self) -> int:
        """The number of operations that were applied and answered. A pass without any shows nothing."""
        return self.outcomes.get("ok", 0) + self.outcomes.get("refused", 0)

    def __str__(self) -> str:
        if self.is_pass and not self.answered:
            return f"nothing was checked: none of {self.operations} operations was answered"
        counts = ", ".join(f"{count} {name}" for name, count in sorted(self.outcomes.items()))
        lines = [f"{self.verdict}: {self.operations} operations on {self.keys} keys ({counts})"]
        lines += [str(finding) for finding in self.findings]
        lines += [f"undecided: the search of key {key} ran out of its budget" for key in self.undecided]
        return "\n".join(lines)


def finding(check: str, key: str, message: str, *operations: Operation) -> Finding:
    return Finding(check=check, key=key, message=message, operations=operations)


def by_key(operations: Sequence[Operation]) -> dict[str, list[Operation]]:
    """Group operations by key. A history is linearizable if and only if the history of each key is."""
    keys: dict[str, list[Operation]] = {}
    for operation in operations:
        keys.setdefault(operation.key, []).append(operation)
    return keys
