"""The history of a key-value cluster's clients: their calls and results, recorded and stored as JSON lines.

Two values must not be mixed up: ``None`` means *the key was absent*, ``UNSET`` means *not known*. A checker that takes
one for the other accepts histories that are wrong.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from raftkit_core.errors import CommandRejected, RaftError
from raftkit_core.types.keys import IncrementResult
from raftkit_core.types.kv import KeyValue, WriteResult
from raftkit_core.util.text_files import read_lines

HISTORY_FORMAT = "raftkit-history/1"

Kind = Literal["put", "get", "cas", "delete", "increment"]
"""The ``value`` of an increment is the number that it adds, and ``found`` is its result."""

Outcome = Literal["ok", "refused", "failed", "unknown"]
"""How an operation ended. ``refused``: it was applied, but its condition did not hold. ``failed``: it never takes
effect. ``unknown``: it may have taken effect, or may do so later, at most once."""


class Header(msgspec.Struct, frozen=True, kw_only=True, tag_field="line", tag="header"):
    """The first line of a history file, with what is needed to reproduce the run."""

    format: str = HISTORY_FORMAT
    seed: int | None = None
    commit: str = ""
    config: dict[str, Any] = {}
    note: str = ""
    has_final_log: bool = False
    """Whether the file also contains the cluster's committed log at the end of the test, after the operations."""


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag_field="line", tag="op"):
    """One call of one client. All times are seconds on one clock. ``returned`` has no meaning if ``outcome`` is
    unknown.

    Two optional fields record the order that the cluster reported. For a change, ``revision`` is its log index. For a
    read, it is the log index of the change that the read saw, or 0 if the key was absent. ``previous_revision`` is the
    key's revision before a change.
    """

    client: str
    kind: Kind
    key: str
    called: float
    returned: float
    outcome: Outcome
    value: str | UnsetType = UNSET
    """For put and cas, the value written."""
    expected: str | UnsetType | None = UNSET
    """For cas, the value that the key must have; None if it must be absent."""
    if_revision: int | UnsetType = UNSET
    """For put and delete, the revision (log index of the last change) that the key must have; 0 if it must be
    absent."""
    found: str | UnsetType | None = UNSET
    """For get, the value read; None if the key was absent."""
    revision: int | UnsetType = UNSET
    previous_revision: int | UnsetType = UNSET
    changed: bool = True
    """False for a delete of an absent key."""
    consistency: str = "linearizable"
    """For a get, the requested consistency. ``lease`` is checked like ``linearizable``; ``stale`` may return any value
    that was written.
    """
    session: int = 0
    serial: int = 0
    error: str = ""

    def __str__(self) -> str:
        return f"{self.client} {describe(self)} [{self.called:.6f}, {self.returned:.6f}]"


class DurableWrite(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="line", tag="durable"):
    """A key-value command in the final, committed log. It may have been refused when it was applied."""

    index: int
    kind: Kind
    key: str
    value: str | UnsetType = UNSET
    session: int = 0
    serial: int = 0


_Line = Header | Operation | DurableWrite


class Call:
    """An operation in progress. Record its outcome exactly once. If none is recorded, the outcome is unknown."""

    __slots__ = ("_history", "operation")

    def __init__(self, history: History, operation: Operation) -> None:
        self._history = history
        self.operation = operation

    def ok(self, now: float, result: WriteResult | IncrementResult | KeyValue | None = None) -> None:
        """Record a success. ``result`` is what a get read (None: absent), or the :class:`WriteResult` of a change."""
        facts: dict[str, Any] = {}
        if isinstance(result, IncrementResult):
            facts["found"], facts["revision"] = str(result.value), result.revision
        elif self.operation.kind == "get":
            assert not isinstance(result, WriteResult), "a get gives a KeyValue or None"
            facts["found"] = None if result is None else text_of(result.value)
            facts["revision"] = 0 if result is None else result.revision
        elif result is not None:
            assert isinstance(result, WriteResult), "a change gives a WriteResult"
            facts["revision"], facts["previous_revision"] = result.revision, result.previous_revision
            facts["changed"] = result.changed
        self._end(now, "ok", facts)

    def refused(self, now: float) -> None:
        """Record that the operation's condition did not hold, so that nothing was changed."""
        self._end(now, "refused", {})

    def failed(self, now: float, error: str = "") -> None:
        """Record that the operation failed and will never take effect."""
        self._end(now, "failed", {"error": error})

    def unknown(self, now: float, error: str = "") -> None:
        """Record that the operation may or may not take effect."""
        self._end(now, "unknown", {"error": error})

    def raised(self, now: float, error: RaftError) -> None:
        """Record the outcome that ``error`` implies: refused, failed or unknown."""
        if isinstance(error, CommandRejected):
            self.refused(now)
        elif error.outcome == "not_applied":
            self.failed(now, error.code)
        else:
            self.unknown(now, error.code)

    def _end(self, now: float, outcome: Outcome, facts: dict[str, Any]) -> None:
        operation = msgspec.structs.replace(self.operation, returned=now, outcome=outcome, **facts)
        self._history.ended(self, operation)


class History:
    """Operations of all clients, in the order in which they ended."""

    def __init__(self, operations: Iterable[Operation] = (), *, header: Header | None = None) -> None:
        self.header = Header() if header is None else header
        self.durable: list[DurableWrite] | None = None
        """The committed writes in the cluster's log at the end of the test. None if it was not available, which is not
        the same as an empty log."""
        self._ended = list(operations)
        self._open: dict[int, Call] = {}

    def __len__(self) -> int:
        return len(self._ended) + len(self._open)

    @property
    def operations(self) -> list[Operation]:
        """All operations. Those still in progress have an unknown outcome."""
        return [*self._ended, *(call.operation for call in self._open.values())]

    def call(
        self,
        client: str,
        kind: Kind,
        key: str,
        *,
        now: float,
        value: bytes | str | UnsetType = UNSET,
        expected: bytes | str | UnsetType | None = UNSET,
        if_revision: int | UnsetType | None = UNSET,
        consistency: str = "linearizable",
        session: int = 0,
        serial: int = 0,
    ) -> Call:
        """Record the start of an operation. Call this before sending anything."""
        operation = Operation(
            client=client,
            kind=kind,
            key=key,
            called=now,
            returned=now,
            outcome="unknown",
            value=UNSET if value is UNSET else text_of(value),
            expected=expected if expected is UNSET or expected is None else text_of(expected),
            if_revision=UNSET if if_revision is None else if_revision,
            consistency=consistency,
            session=session,
            serial=serial,
        )
        call = Call(self, operation)
        self._open[id(call)] = call
        return call

    def ended(self, call: Call, operation: Operation) -> None:
        assert self._open.pop(id(call), None) is not None, f"an operation ends once: {operation}"
        self._ended.append(operation)

    def save(self, path: Path) -> None:
        """Write one JSON document per line: the header, the operations, the final log."""
        encode = msgspec.json.encode
        with path.open("wb") as file:
            for line in self._lines():
                file.write(encode(line) + b"\n")

    def _lines(self) -> Iterator[_Line]:
        yield msgspec.structs.replace(self.header, has_final_log=self.durable is not None)
        yield from self.operations
        yield from self.durable or ()

    @classmethod
    def load(cls, path: Path) -> History:
        """Read a history file. Raises: ValueError, with the line number, if it is not a valid history."""
        decoder: msgspec.json.Decoder[_Line] = msgspec.json.Decoder(_Line)
        history = cls()
        is_first = True
        for number, raw in _lines_of(path):
            try:
                line = decoder.decode(raw)
            except msgspec.MsgspecError as error:
                raise ValueError(f"{path} line {number} is not of {HISTORY_FORMAT}: {error}") from error
            if is_first is not isinstance(line, Header):
                raise ValueError(f"{path} line {number}: the header is the first line, and only that")
            is_first = False
            if isinstance(line, Header):
                if line.format != HISTORY_FORMAT:
                    raise ValueError(f"{path} is {line.format}, this reads {HISTORY_FORMAT}")
                history.header = line
                history.durable = [] if line.has_final_log else None
            elif isinstance(line, Operation):
                history._ended.append(line)
            elif history.durable is not None:
                history.durable.append(line)
        if is_first:
            raise ValueError(f"{path} is empty")
        return history


def _lines_of(path: Path) -> Iterator[tuple[int, str]]:
    try:
        yield from read_lines(path)
    except ValueError as error:
        raise ValueError(f"{path} cannot be read: {error}") from None


def text_of(value: bytes | str) -> str:
    """Convert bytes to text without loss (Latin-1), so that ASCII stays readable."""
    return value if isinstance(value, str) else value.decode("latin-1")


def describe(operation: Operation) -> str:
    """Format an operation for people, as in ``put k=v -> ok @17``."""
    if operation.kind == "get":
        what = f"get {operation.key}"
    elif operation.kind == "cas":
        what = f"cas {operation.key} {_shown(operation.expected)}->{_shown(operation.value)}"
    elif operation.kind == "increment":
        what = f"increment {operation.key} by {operation.value}"
    elif operation.kind == "put":
        what = f"put {operation.key}={_shown(operation.value)}"
    else:
        what = f"delete {operation.key}"
    if operation.if_revision is not UNSET:
        what += f" if @{operation.if_revision}"
    answer: str = operation.outcome
    if operation.kind in ("get", "increment") and operation.found is not UNSET:
        answer = _shown(operation.found)
    if operation.kind == "delete" and operation.outcome == "ok" and not operation.changed:
        answer = "ok, was absent"
    if operation.revision is not UNSET:
        answer += f" @{operation.revision}"
    if operation.previous_revision is not UNSET:
        answer += f" after @{operation.previous_revision}"
    return f"{what} -> {answer}"


def _shown(value: str | UnsetType | None) -> str:
    if value is UNSET:
        return "?"
    return "absent" if value is None else repr(value)


__all__ = ["History"]
