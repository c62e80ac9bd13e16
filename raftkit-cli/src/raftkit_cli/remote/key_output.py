"""Prints keys, their changes and the results of writes for ``raftkit kv``, as text or as JSON."""

import sys
from collections.abc import Sequence
from typing import Any

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.invocation.output import beside, bytes_fields, is_terminal, one_line, printable
from raftkit_core.types.keys import DeleteResult, KeyRecord, OperationResult, PutResult, RangeResult
from raftkit_core.types.kv import KeyValue, KvEvent, WriteResult

VALUE_COLUMNS = 60
"""Lists and watches cut a value at this width."""


def operation_fields(result: OperationResult) -> dict[str, Any]:
    if isinstance(result, RangeResult):
        return {"type": "get", "items": [key_fields(record, details=True) for record in result.records]}
    if isinstance(result, DeleteResult):
        return {"type": "delete", "deleted": result.deleted}
    assert isinstance(result, PutResult), "the command line nests no transactions"
    return {"type": "put", "previous_revision": result.previous_revision}


def show_names(invocation: Invocation, names: list[str], end: str) -> None:
    """Print each key and ``end``; only a terminal gets control characters escaped.

    Raises: CliError before anything is printed, if a reader would take a key for other keys.
    """
    if is_terminal(sys.stdout):
        names = list(map(printable, names))
    for name in names:
        if "\0" in name:
            raise CliError("USAGE", f"the key {name[:60]!r} has a NUL byte", hint="list such keys with --json")
        if end == "\n" and ("\n" in name or "\r" in name):
            raise CliError(
                "USAGE",
                f"the key {name[:60]!r} has a line break, so it would be read as other keys",
                hint="list such keys with --null (for xargs -0) or --json",
            )
    for name in names:
        invocation.out.line(name, end=end)


def show_keys(
    invocation: Invocation, found: Sequence[KeyValue | KeyRecord], details: bool, has_value: bool = True
) -> None:
    def row(item: KeyValue | KeyRecord) -> list[str]:
        cells = [printable(item.key), str(item.revision)]
        if details and isinstance(item, KeyRecord):
            cells += [str(item.create_revision), str(item.version), str(item.lease or "-")]
        return cells

    headers = ["KEY", "REVISION", *(("CREATED", "VERSION", "LEASE") if details else ()), "VALUE" if has_value else ""]
    values = (one_line(item.value, VALUE_COLUMNS) if has_value else "" for item in found)
    invocation.out.named_rows(headers, list(map(row, found)), values)


def show_event(invocation: Invocation, event: KvEvent) -> None:
    kind = "delete" if event.value is None else "put"
    value = {} if event.value is None else bytes_fields(event.value)
    data = {
        "type": kind,
        "key": event.key,
        **value,
        "revision": event.revision,
        "previous_revision": event.previous_revision,
        **({"more": True} if event.more else {}),
    }

    def human() -> None:
        start = f"{event.revision:>8}  {kind:6}  "
        named = start + printable(event.key)
        invocation.out.line(
            named if event.value is None else beside(named, one_line(event.value, VALUE_COLUMNS), len(start) + 2)
        )

    invocation.out.streamed("kv.watch", data, human)


def show_written(invocation: Invocation, subcommand: str, key: str, result: WriteResult) -> None:
    data = result_fields(key, result)
    invocation.out.result(subcommand, data, lambda: invocation.out.line(f"ok  revision {result.revision}"))


def result_fields(key: str, result: WriteResult) -> dict[str, Any]:
    return {
        "key": key,
        "revision": result.revision,
        "previous_revision": result.previous_revision,
        "changed": result.changed,
    }


def key_fields(item: KeyValue | KeyRecord, details: bool = False, has_value: bool = True) -> dict[str, Any]:
    fields = {"key": item.key, **(bytes_fields(item.value) if has_value else {}), "revision": item.revision}
    if details and isinstance(item, KeyRecord):
        fields |= {"create_revision": item.create_revision, "version": item.version, "lease": item.lease}
    return fields
