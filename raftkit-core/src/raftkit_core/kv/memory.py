"""The key-value machine ``kv/1`` in memory, restored from snapshots and the log after a restart."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator, Sequence
from itertools import count, islice, takewhile
from typing import Any, overload
from weakref import ref

from raftkit_core.kv.base import KvMachineBase
from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.format import ROW_BYTES, RowDecoder, encode_rows
from raftkit_core.kv.ordered_keys import OrderedKeys
from raftkit_core.kv.rules import (
    Cell,
    KvResult,
    TransactionResult,
    check_query,
    check_revision,
    commands_in,
    cut,
    decide,
    decide_all,
    wanted,
)
from raftkit_core.kv.view import Cells, KvView
from raftkit_core.state_machine.interface import AppliedEntries, AppliedEntry, ApplyBatch, NoneRefused
from raftkit_core.types.kv import (
    KV_NEW_IN,
    Get,
    KeyValue,
    KvCommand,
    ListKeys,
    Put,
    Transaction,
    WriteResult,
)
from raftkit_core.types.log_id import index_of
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.checkpoint import checkpoint, with_checkpoints
from raftkit_core.util.digest import digest_of

STEP_KEYS = 1000
"""Number of keys that a listing reads before it yields to the event loop."""


class Overwritten(NoneRefused[WriteResult]):
    """Results of commands that each replaced a key's value. A result is created only on access, because followers
    usually never read the results."""

    __slots__ = ("_first", "revisions")

    def __init__(self, first: int, revisions: Sequence[int]) -> None:
        self._first = first
        self.revisions = tuple(revisions)  # unlike a list, a tuple of ints is soon ignored by the garbage collector

    def __len__(self) -> int:
        return len(self.revisions)

    def __iter__(self) -> Iterator[WriteResult]:
        return map(WriteResult, count(self._first), self.revisions)

    @overload
    def __getitem__(self, at: int) -> WriteResult: ...

    @overload
    def __getitem__(self, at: slice) -> Sequence[WriteResult]: ...

    def __getitem__(self, at: int | slice) -> WriteResult | Sequence[WriteResult]:
        if isinstance(at, slice):
            return list(self)[at]
        return WriteResult(range(self._first, self._first + len(self.revisions))[at], self.revisions[at])

    def __eq__(self, other: object) -> bool:
        return list(self) == list(other) if isinstance(other, Overwritten | list) else NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self))


class KvStateMachine(KvMachineBase):
    """Keys are non-empty strings of at most 4096 UTF-8 bytes, values are bytes; a revision is the log index of the last
    change. A failed precondition is returned as ``PreconditionFailed`` and changes nothing."""

    new_in = KV_NEW_IN

    def __init__(self) -> None:
        self.codec = KvCodec()
        self._cells: Cells = {}
        self._keys = OrderedKeys()
        self._rows_bytes = 0
        self._views: list[ref[KvView]] = []
        """Weak references to the point-in-time views of the state that are being read, for example to write a
        snapshot."""

    def __len__(self) -> int:
        return len(self._cells)

    def apply(self, batch: ApplyBatch) -> Sequence[Any]:
        cells = self._cells
        held = cells.get
        results: list[KvResult | TransactionResult] = []
        give = results.append
        entries = batch.entries
        if self._views:
            self._keep(entries)
        commands: Iterable[tuple[int, Any]]
        if type(entries) is AppliedEntries:
            first, listed = entries.first_index, entries.commands
            if len(listed) > 1:
                before_all = self._overwrite(listed, first)
                done = len(before_all)
                if done == len(listed):
                    return Overwritten(first, before_all)
                results += Overwritten(first, before_all)
                first, listed = first + done, listed[done:]
            commands = enumerate(listed, first)
        else:
            commands = [(entry.log_id.index, entry.command) for entry in entries]
        for index, command in commands:
            if type(command) is Transaction:
                give(self._transact(command, index))
                continue
            key = command.key
            before = held(key)
            result, after = decide(command, index, before)
            give(result)
            if after is not before:
                self._replace_cell(key, before, after)
        return results

    def _replace_cell(self, key: str, before: Cell | None, after: Cell | None) -> None:
        if before is None:
            self._keys.add(key)
            self._rows_bytes += len(key.encode()) + ROW_BYTES
        else:
            self._rows_bytes -= len(before[0])
        if after is None:
            del self._cells[key]
            self._keys.remove(key)
            self._rows_bytes -= len(key.encode()) + ROW_BYTES
        else:
            self._cells[key] = after
            self._rows_bytes += len(after[0])

    def _transact(self, transaction: Transaction, index: int) -> TransactionResult:
        cells = self._cells
        result, changed = decide_all(transaction, index, cells)
        for key, cell in changed.items():
            self._replace_cell(key, cells.get(key), cell)
        return result

    def _overwrite(self, commands: Sequence[KvCommand], first: int) -> Sequence[int]:
        """Apply the usual kind of command, an unconditional put to an existing key, faster than :func:`decide` does.

        Stop at the first command of another kind. ``first`` is the log index of ``commands[0]``. Return the revision
        that each applied put has replaced.
        """
        cells = self._cells
        held = cells.get
        revisions: list[int] = []
        note = revisions.append
        grown_bytes = 0
        for index, command in enumerate(commands, first):
            if type(command) is not Put or command.if_revision is not None:
                break
            key = command.key
            before = held(key)
            if before is None:
                break
            value = command.value
            cells[key] = (value, index)
            grown_bytes += len(value) - len(before[0])
            note(before[1])
        self._rows_bytes += grown_bytes
        return revisions

    async def measure_state_bytes(self) -> int:
        """Return the size that a snapshot of the current state would have."""
        return self._rows_bytes

    def query(self, query: Any) -> Any:
        """Return a :class:`KeyValue` or None for :class:`Get`, a list for :class:`ListKeys`. Raises:
        CommandRejected."""
        question = check_query(query)
        return self._get(question.key) if isinstance(question, Get) else self._list(question)

    def _get(self, key: str) -> KeyValue | None:
        cell = self._cells.get(key)
        return None if cell is None else KeyValue(key=key, value=cell[0], revision=cell[1])

    def _list(self, query: ListKeys) -> list[KeyValue]:
        prefix = query.prefix
        is_after = query.after is not None and query.after >= prefix
        start = query.after if is_after and query.after is not None else prefix
        cells = self._cells
        keys = takewhile(lambda key: key.startswith(prefix), self._keys.iterate_from(start, inclusive=not is_after))
        return cut((KeyValue(key=key, value=cells[key][0], revision=cells[key][1]) for key in keys), query)

    def query_in_steps(self, query: Any) -> Any:
        """Answer a query like :meth:`query`. A listing that may be long is returned as an awaitable that lets other
        tasks run while it reads keys."""
        is_long = isinstance(query, ListKeys) and query.limit > STEP_KEYS
        if is_long and type(self).query is KvStateMachine.query:
            return _list_in_steps(self._view(), query)
        return self.query(query)

    def snapshot(self) -> AsyncIterator[bytes]:
        """Stream the state as it is at the time of this call, without copying keys or values."""
        return with_checkpoints(encode_rows(self._view().rows()))

    def _view(self) -> KvView:
        """Return a read-only view that keeps showing the current state while later commands are applied. As long as the
        view is referenced, the machine saves old values in it before changing them."""
        view = KvView(self._cells, self._keys.parts())
        self._views.append(ref(view, self._views.remove))
        return view

    def _keep(self, entries: Sequence[AppliedEntry]) -> None:
        """Keep the views that are still being read from seeing the changes of ``entries``. Each view saves the current
        values of the keys that may change."""
        commands = entries.commands if type(entries) is AppliedEntries else [entry.command for entry in entries]
        for reference in self._views:
            view = reference()
            if view is not None:
                view.keep(self._cells, [each.key for command in commands for each in commands_in(command)])

    async def restore(self, meta: SnapshotMeta, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`RaftStateMachine.restore`. Raises: StorageCorrupt; the state is then unchanged."""
        decoder = RowDecoder()
        cells: Cells = {}
        last_index = index_of(meta.last_log_id)
        size_bytes = 0
        async for chunk in chunks:
            await checkpoint()
            size_bytes += len(chunk)
            for key, value, revision in decoder.feed(chunk):
                check_revision(revision, last_index)
                cells[key] = (value, revision)
        decoder.finish()
        self._cells, self._keys = cells, OrderedKeys(cells)  # snapshot rows are sorted, as OrderedKeys requires
        self._rows_bytes = size_bytes

    def digest(self) -> str:
        """sha256 over the snapshot stream."""
        digest = hashlib.sha256()
        cells = self._cells
        for chunk in encode_rows((key, *cells[key]) for key in self._keys.iterate_from("")):
            digest.update(chunk)
        return digest.hexdigest()

    def digest_in_steps(self) -> str | Awaitable[str | None] | None:
        """See :meth:`RaftStateMachine.digest_in_steps`."""
        return (
            digest_of(with_checkpoints(encode_rows(self._view().rows())))
            if type(self).digest is KvStateMachine.digest
            else self.digest()
        )


async def _list_in_steps(view: KvView, query: ListKeys) -> list[KeyValue]:
    rows = takewhile(lambda row: row[0].startswith(query.prefix), view.rows(max(query.prefix, query.after or "")))
    items = wanted(
        (KeyValue(key=key, value=value, revision=at) for key, value, at in rows if key != query.after), query
    )
    found: list[KeyValue] = []
    while True:
        await checkpoint()
        step = list(islice(items, STEP_KEYS))
        if not step:
            return found
        found += step
