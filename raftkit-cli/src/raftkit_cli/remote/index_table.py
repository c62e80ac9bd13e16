"""Prints the indexes of a replicated class, for ``raftkit state`` and ``raftkit check deploy``."""

from collections.abc import Sequence

from raftkit_cli.invocation.output import Output, printable
from raftkit_core.types.metrics import IndexStats


def show_indexes(out: Output, indexes: Sequence[IndexStats], examples: Sequence[str]) -> None:
    if indexes:
        out.line("")
        out.table(("INDEX", "ON", "ENTRIES", "DUPLICATES", "UNINDEXED"), [*map(_cells, indexes)])
    for each in examples:
        out.warn(printable(each))


def _cells(index: IndexStats) -> tuple[str, ...]:
    duplicates = str(index.duplicates) if index.is_unique else "-"
    return printable(index.name), printable(index.attribute), str(index.entries), duplicates, str(index.left_out)
