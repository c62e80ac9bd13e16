"""Reads values in the ``stored_form`` without their classes, and shows them as JSON."""

from collections.abc import Sequence, Sized
from math import isfinite
from typing import Any

import msgspec
from msgspec import UNSET, Raw

from raftkit_core.replicated.encoding.stored_form import MARK

MAX_KEY_JSON = 4096
"""A longer key is only tried as text."""
_MAP_HEADER_BYTES = {**dict.fromkeys(range(0x80, 0x90), 1), 0xDE: 3, 0xDF: 5}
_JSON_SCALARS = frozenset((str, int, bool, type(None), type(UNSET)))
_split = msgspec.msgpack.Decoder(list[Raw]).decode


class RecordKey(bytes):
    """An encoded key that Python cannot hash without its class."""


encoded = msgspec.msgpack.Encoder(enc_hook=lambda key: Raw(bytes(key))).encode
"""The inverse of :func:`decoded`."""


def decoded(part: Raw | bytes) -> Any:
    try:
        return msgspec.msgpack.decode(part)
    except TypeError, msgspec.DecodeError:  # a key is a record, so read the dict as a list of keys and values
        data = bytes(part)
    if (size := _MAP_HEADER_BYTES.get(data[0])) is None:
        return list(map(decoded, _split(data)))
    count = int.from_bytes(data[1:size]) if size > 1 else data[0] & 15
    items = _split(b"\xdd" + (2 * count).to_bytes(4) + data[size:])
    keys = (RecordKey(raw) if type(key := decoded(raw)) in (dict, list) else key for raw in items[::2])
    return dict(zip(keys, map(decoded, items[1::2]), strict=True))


def joined(value: Any, more: Any) -> Any:
    """Add the next decoded part of a large collection to ``value``."""
    if type(value) is list:
        value += more
    elif type(value) is dict:
        value.update({key: joined(value[key], each) if key in value else each for key, each in more.items()})
    return value


def shown(value: Any) -> Any:
    """Convert a decoded value to JSON-like data, without the marks of models."""
    if (kind := type(value)) in _JSON_SCALARS:
        return value
    if kind is dict:
        return {key_text(key): shown(each) for key, each in value.items() if key != MARK}
    if kind is list or kind is tuple:
        return list(map(shown, value))
    if kind is float:
        return value if isfinite(value) else str(value)
    if kind is msgspec.msgpack.Ext:
        return shown([value.code, value.data])
    return shown(decoded(value)) if kind is RecordKey else msgspec.to_builtins(value)


def key_text(key: Any) -> str:
    """A key that JSON does not show as text becomes its JSON."""
    key = key if type(key) is str else shown(key)
    return key if type(key) is str else msgspec.json.encode(key).decode()


def value_at(data: Any, words: Sequence[str]) -> Any:
    """Follow a path through decoded or JSON-like data. Return UNSET if it leads nowhere."""
    for word in words:
        if type(data) is dict:
            texts = spellings_of(word)
            found = [key for key in data if key != MARK and key_text(key) in texts]
            data = data[min(found, key=lambda key: (key_text(key) != word, type(key) is str))] if found else UNSET
        elif type(data) is list and (position := position_in(data, word)) is not None:
            data = data[position]
        else:
            return UNSET
    return data


def spellings_of(word: str) -> list[str]:
    """Return the results of :func:`key_text` that ``word`` may stand for: as a node does, also read it as JSON."""
    try:
        return [word, key_text(msgspec.json.decode(word))] if len(word) <= MAX_KEY_JSON else [word]
    except msgspec.DecodeError, ValueError, RecursionError:
        return [word]


def position_in(items: Sized, word: str) -> int | None:
    return int(word) if word.isdecimal() and len(word) < 20 and int(word) < len(items) else None
