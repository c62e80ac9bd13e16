"""Makes the snapshot of a ``SimpleStateMachine``, and decodes it again before the node may publish it.

The node purges the log behind a published snapshot, so one that cannot be restored would lose the state. Messages name
types and paths but no values, because they are shown in the node's status.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from raftkit_core.errors import StorageError
from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.state_machine.shapes import Shape, changed_type, record_used_as_key, shape_of, unstorable_value
from raftkit_core.state_machine.state_parts import EncodedState
from raftkit_core.util.shortage import raise_if_shortage

UNREADABLE = (msgspec.MsgspecError, ValueError, TypeError, RecursionError)
"""Errors of :func:`decode_state`. A TypeError means a key that is not hashable, or a type that msgspec refuses."""
_WITHOUT_VALUES = ("Expected `", "Object missing required field", "Object contains unknown field")
"""The beginnings of those messages of msgspec that quote no value."""


def decode_state(encoded: bytes, state_type: Any) -> Any:
    return with_stack_headroom(partial(msgspec.msgpack.decode, type=state_type), encoded)


def checked_parts(state: Any, state_type: Any, on_other_types: Callable[[str], None]) -> Iterator[bytes]:
    """Return the encoding of ``state`` as it is now, in parts of at most 1 MiB. The first parts are empty, and stand
    for the steps of the check. ``on_other_types`` gets a description if the state would come back as other types.

    Raises: StorageError, at once or while iterating, if the state cannot be encoded, or not be decoded as
    ``state_type``.
    """
    try:
        encoded = EncodedState(state)
    except (TypeError, ValueError, OverflowError) as error:
        raise _not_encodable(state) from error
    return _checked(encoded, shape_of(state), state_type, on_other_types)


def _not_encodable(state: Any) -> StorageError:
    what = unstorable_value(state) or "one of its values"
    return _refusal(f"msgspec cannot encode {what}: convert it in get_state, and back in set_state")


def _refusal(message: str) -> StorageError:
    return StorageError(message, subject="snapshot", verb="write")


def _checked(
    encoded: EncodedState, before: Shape, state_type: Any, on_other_types: Callable[[str], None]
) -> Iterator[bytes]:
    after: Shape = {}
    try:
        for is_first, small in encoded.small_states():
            yield b""
            decoded = decode_state(small, state_type)
            for path, kinds in shape_of(decoded).items() if is_first else ():
                after.setdefault(path, set()).update(kinds)
    except Exception as error:  # a slice may break a rule of the whole, such as a length or a __post_init__
        raise_if_shortage(error)
        after = shape_of(_decoded_whole(encoded, before, state_type))
    if (changed := changed_type(before, after)) is not None:
        on_other_types(changed)
    yield from encoded.parts()


def _decoded_whole(encoded: EncodedState, shape: Shape, state_type: Any) -> Any:
    try:
        whole = b"".join(encoded.parts())
    except (TypeError, ValueError, OverflowError) as error:
        what = "an int of more than 64 bits" if isinstance(error, OverflowError) else "a key or a str"
        raise _refusal(f"msgspec cannot encode {what} in a large dict or list of the state") from error
    try:
        return decode_state(whole, state_type)
    except UNREADABLE as error:
        text = str(error)
        if isinstance(error, msgspec.ValidationError) and not text.startswith(_WITHOUT_VALUES):
            _, found, path = text.rpartition(" - at ")
            text = f"a value is not valid{found}{path if found else ''}"
        elif "hashable" in text and (key := record_used_as_key(shape)) is not None:
            text = f"{key} needs its type"
        raise _refusal(
            f"the state would not be restored ({text}): make state_type fit what get_state returns"
        ) from error
