"""Looks up records by a declared index, for an operator who has typed its name and values."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from uuid import UUID

import msgspec

from raftkit_core.errors import NotFound, RequestTooLarge
from raftkit_core.replicated.encoding.json_form import MAX_KEY_JSON
from raftkit_core.replicated.indexing.content import Content
from raftkit_core.replicated.indexing.definition import key_json
from raftkit_core.replicated.indexing.ordering import END, ordered
from raftkit_core.replicated.leader.paths import MAX_SHOWN_BYTES, look_up
from raftkit_core.replicated.running.state import State
from raftkit_core.types.data import StateValue
from raftkit_core.types.typed_times import with_seconds

MAX_RECORDS = 20
_LITERALS = {"null": None, "none": None, "true": True, "false": False}
_VALUE_TYPES = (str, Decimal, datetime, date, time, timedelta, UUID, bytes)


def look_up_by_index(state: State, content: Content, words: Sequence[str]) -> StateValue:
    """Return the number of records with the values ``words``, and the first ones. Raises: NotFound."""
    index = content.definition
    prefix = b""
    if index.items.most is not None and len(words) > index.items.most:
        hint = f"for a field of a record, use its key: raftkit state get {index.table} KEY FIELD"
        raise NotFound(f"the index {index.name} takes at most {index.items.most} of these values", hint=hint)
    for word in words:
        candidates = [prefix + each for each in _encodings_of(word)]
        prefix = next(filter(content.count, candidates), candidates[0])
    records: list[dict[str, msgspec.Raw]] = []
    size_bytes = 0
    for entry in islice(content.entries.between(prefix, prefix + END), MAX_RECORDS):
        records.append({"key": msgspec.Raw(key_json(entry))})
        if size_bytes < MAX_SHOWN_BYTES:
            key = index.key_of(entry)
            try:
                text = look_up(state, [index.table, key if type(key) is str else key_json(entry).decode()]).json
            except RequestTooLarge:
                size_bytes = MAX_SHOWN_BYTES
                continue
            if text is not None:
                records[-1]["value"] = msgspec.Raw(text)
                size_bytes += len(text)
    return StateValue(msgspec.json.encode({"count": content.count(prefix), "records": records}).decode(), "")


def _encodings_of(word: str) -> Iterator[bytes]:
    """The ordered forms of the values that an export would show as ``word``, with or without its quotes."""
    if word.lower() in _LITERALS:
        yield ordered(_LITERALS[word.lower()])
    yield ordered(word)
    if len(word) > MAX_KEY_JSON:
        return
    texts = [word]
    with suppress(ValueError, msgspec.MsgspecError):
        texts.append(msgspec.json.decode(word, type=str))
    for text in texts:
        for kind in _VALUE_TYPES:
            with suppress(ValueError, ArithmeticError, msgspec.MsgspecError):
                yield ordered(msgspec.convert(with_seconds(text) if kind in (datetime, time) else text, kind))
