"""Finds the stored fields for which a record's validators or its ``__post_init__`` now derive other values."""

from collections.abc import Iterator
from typing import Any

from raftkit_core.replicated.encoding import models
from raftkit_core.replicated.encoding.records import RecordType, record_type
from raftkit_core.replicated.encoding.values import comparable, deep_copy, objects_in
from raftkit_core.util.shortage import raise_if_shortage


def stale_fields(value: Any) -> Iterator[str]:
    """Yield a name such as ``Order.shipping`` for each such field of each record in ``value``."""
    for each in objects_in(value, {}, with_keys=True):
        kind = record_type(type(each))
        if kind is not None and (models.runs_python(kind.kind) if kind.is_model else kind.has_code):
            yield from (f"{kind.kind.__name__}.{name}" for name in _stale_in(kind, each))


def _stale_in(kind: RecordType, record: Any) -> set[str]:
    """A field is not derived if the code changes its own output again, as it does with a password's hash."""
    try:
        once = _after_its_code(kind, record)
        changed = _differences(kind, record, once)
        return changed and changed - _differences(kind, once, _after_its_code(kind, once))
    except Exception as error:  # code that refuses a stored record derives nothing for it
        raise_if_shortage(error)
        return set()


def _after_its_code(kind: RecordType, record: Any) -> Any:
    spare = deep_copy(record)
    if kind.is_model:
        return models.validated(spare, lambda error: True)
    kind.run_code(spare)
    return spare


def _differences(kind: RecordType, one: Any, other: Any) -> set[str]:
    fields = zip(kind.child_names, kind.children(one), kind.children(other), strict=True)
    return {name for name, first, second in fields if comparable(first) != comparable(second)}
