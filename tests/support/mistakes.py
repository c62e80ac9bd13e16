"""The values that a programmer passes by mistake in place of a right one."""

from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from math import inf, nan
from uuid import UUID

import msgspec

from raftkit_core.errors import RaftError


def mistakes(right):
    """Yield wrong values. A record, list or dict is also yielded with one wrong part."""
    yield None
    match right:
        case bool():
            yield from ("false", 0)
        case int() | float():
            yield from (str(right), timedelta(seconds=1), Decimal(right), float(right), True, -1, 0, inf, nan, 2**70)
        case str() | bytes():
            yield from (right.encode() if isinstance(right, str) else right.decode(), UUID(int=7), 7)
        case [*others, last]:
            yield from (iter(right), last)
            yield from ([*others, each] for each in mistakes(last))
        case dict() if right:
            *others, (key, value) = right.items()
            yield key
            yield from (dict([*others, (each, value)]) for each in mistakes(key))
            yield from (dict([*others, (key, each)]) for each in mistakes(value))
        case msgspec.Struct():
            fields = msgspec.structs.asdict(right)
            yield from ("text", 7, fields)
            for name, value in fields.items():
                for each in mistakes(value):
                    with suppress(RaftError, TypeError, ValueError):
                        yield type(right)(**fields | {name: each})
        case _:
            yield from ("text", 7)
