"""Looks up and corrects the value at a path that an operator has typed: an attribute, keys of dicts, and fields."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

import msgspec
from msgspec import UNSET

from raftkit_core.errors import CommandRejected, NotFound, PreconditionFailed, RaftError, RequestTooLarge
from raftkit_core.replicated.encoding.datatypes import convert, python_type
from raftkit_core.replicated.encoding.json_form import decoded, joined, shown, value_at
from raftkit_core.replicated.encoding.refusals import refusal_of
from raftkit_core.replicated.encoding.round_trip import unknown_field
from raftkit_core.replicated.encoding.snapshot_frames import parts_of
from raftkit_core.replicated.running.state import State, all_steps
from raftkit_core.replicated.tracking.containers import StateDict
from raftkit_core.replicated.tracking.hashing import entry_hash
from raftkit_core.replicated.tracking.view import View
from raftkit_core.types.data import CorrectState, StateValue

MAX_VALUE_BYTES = 64 * 1024
"""The stored size of the largest record or collection that is converted to JSON in one step."""
MAX_KEY_JSON = 4096
"""A longer key is only tried as text."""


def look_up(state: State, path: Sequence[str]) -> StateValue:
    """Raises: NotFound, RequestTooLarge."""
    container, key, fields = _locate(state, path)
    record, check = _read(state, container, key)
    value = value_at(record, fields)
    return StateValue(None if value is UNSET else msgspec.json.encode(value).decode(), check)


def correct(state: State, correction: CorrectState, lock: AbstractContextManager[Any]) -> None:
    """Run ``correction`` as a command on a working copy. Raises: CommandRejected; the caller must then roll back."""
    try:
        state.begin(True)
        container, key, fields = _locate(state, correction.path)
        with lock:
            record, check = _read(state, container, key)
        if check != correction.check:
            raise PreconditionFailed("the record has changed meanwhile; nothing was written", hint="look at it again")
        data = UNSET if correction.json is None else msgspec.json.decode(correction.json)
        if record is not UNSET and (fields or isinstance(data, dict | list)):
            _require_exact_json(state, container, key, record, is_replaced=not fields)
        if fields:
            data = _with_field(record, fields, data)
        if data is not UNSET:
            container[key] = value = _typed(container, key, data)
            state.losses.remember(value)
            if correction.json is None and value_at(shown(decoded(state.encode(value))), fields) is not UNSET:
                raise CommandRejected("a field of a record cannot be deleted", hint="set it to another value")
        elif container.path:
            del container[key]
        else:
            raise CommandRejected("an attribute cannot be deleted", hint="set it to an empty value")
        all_steps(state.commit())
    except (CommandRejected, MemoryError):
        raise
    except RaftError as error:
        raise CommandRejected(error.message, hint=error.hint) from None
    except Exception as error:  # a validator may raise anything
        raise refusal_of(error) from None


def _with_field(record: Any, fields: Sequence[str], data: Any) -> Any:
    """Return the JSON-like ``record`` with ``data`` in one field."""
    if type(holder := value_at(record, fields[:-1])) is not dict:
        raise NotFound("the path leads to no dict or record", hint="check its keys, or set the whole value")
    if data is UNSET:
        del holder[fields[-1]]
    else:
        holder[fields[-1]] = data
    return record


def _require_exact_json(state: State, container: StateDict, key: Any, record: Any, *, is_replaced: bool) -> None:
    """Refuse if the old value does not come back from its JSON, ``record``, because an edited copy would not either."""
    try:
        again = _typed(container, key, record)
    except Exception as error:  # a validator may raise anything
        if is_replaced:
            return
        raise CommandRejected(f"the old record is not valid: {error}", hint="set the whole record") from None
    if again != container[key] and state.encode(again) != state.encode(container[key]):
        raise CommandRejected("JSON cannot express the old value exactly", hint="change it in a command of your own")


def _typed(container: StateDict, key: Any, data: Any) -> Any:
    value = convert(data, python_type(container.entries.value_at(key).info))
    if (unknown := unknown_field(data, value)) is not None:
        raise CommandRejected(f"the record has no field {unknown!r}")
    return value


def _locate(state: State, path: Sequence[str]) -> tuple[StateDict, Any, Sequence[str]]:
    """Return the innermost dict on ``path`` that tracks its keys, the key in it, and the rest of the path."""
    require_attributes(path[:1] or [""], list(state.shapes))
    container: StateDict = state.root
    key, *rest = path
    while rest and isinstance(inner := dict.get(container, key), StateDict):
        container = state.own(container, key, inner)
        key = _key(container, rest.pop(0))
    return container, key, rest


def require_attributes(names: Sequence[str], known: Sequence[str]) -> None:
    for name in names:
        if name not in known:
            raise NotFound(f"the class has no attribute {name!r:.80}", hint=f"it has {', '.join(known)}")


def _key(container: StateDict, word: str) -> Any:
    """Read ``word`` as text and as JSON. A key that exists is preferred, and then one that is no text."""
    kind: Any = python_type(msgspec.inspect.FrozenSetType(container.entries.key_type))
    keys: list[Any] = []
    with suppress(Exception):
        keys += convert([word], kind)
    with suppress(Exception):
        keys += convert([msgspec.json.decode(word)], kind) if len(word) <= MAX_KEY_JSON else ()
    if not keys:
        hint = f"see the keys: raftkit state export {container.path[0]}"
        raise NotFound(f"{word!r:.80} does not have the type of the keys in {container.path[0]}", hint=hint)
    return min(keys, key=lambda key: (key not in container, type(key) is str))


def _read(state: State, container: StateDict, key: Any) -> tuple[Any, str]:
    """Return a committed value as JSON-like data, and a checksum that is the same on all nodes."""
    if (value := dict.get(container, key, UNSET)) is UNSET:
        return UNSET, ""
    found = dict[int, Any]()
    size_bytes = 0
    if isinstance(value, list):  # a view would encode all of it in one step
        parts = parts_of(value, lambda items: state.encode({0: items}))
    else:
        parts = View(container, state.encode).parts_of_items([(0, value)])
    for part in parts:
        if (size_bytes := size_bytes + len(part)) > MAX_VALUE_BYTES:
            hint = "name a key if it is a dict; otherwise read it with raftkit state export, and change it in a command"
            raise RequestTooLarge(f"this value takes more than {MAX_VALUE_BYTES} bytes", hint=hint)
        joined(found, decoded(part))
    return shown(found[0]), f"{entry_hash(0, None, value, state.newer):x}"
