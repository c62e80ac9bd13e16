"""The form in which the rows of exports and of the feed of changes are recorded."""

import json

import msgspec
from every_type import shown


def as_json(value):
    return json.loads(msgspec.json.encode(value))


def rows_of(change_set, kind):
    """Return the rows as JSON. If they were read with the class ``kind``, return texts that show their types."""
    if kind is None:
        return as_json(change_set.changes)
    return [f"{row.op} {row.path} {shown(row.value)}" for row in change_set.changes]


async def read_export(source, kind=None):
    """The pieces are joined, because their sizes depend on the network."""
    pieces = [piece async for piece in source.export(kind)]
    rows = [row for piece in pieces for row in rows_of(piece, kind)]
    return {"cursor": pieces[-1].cursor, "index": pieces[-1].index, "changes": rows}


async def read_feed(source, after, kind=None):
    return [
        {
            "cursor": event.cursor,
            "index": event.index,
            "method": event.method,
            "date": as_json(event.date),
            "changes": rows_of(event, kind),
        }
        async for event in source.changes(kind, after=after, follow=False)
    ]
