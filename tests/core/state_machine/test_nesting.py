"""Deeply nested commands, results and states are handled alike on every node."""

import sys
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkit_core.errors import BadCommand
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.nesting import MAX_COMMAND_DEPTH, is_deeper
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId

CODEC = MsgspecCodec(Any, Any)
DEEP = 950
"""About the deepest nesting that earlier releases could write on Python 3.11."""


def nested(levels: int) -> Any:
    value: Any = 0
    for _ in range(levels):
        value = [value]
    return value


def levels_of(value: Any) -> int:
    levels = 0
    while isinstance(value, list):
        value, levels = value[0], levels + 1
    return levels


def on_a_short_stack[T](function: Callable[[], T]) -> T:
    return function()


def on_a_long_stack[T](function: Callable[[], T], frames: int | None = None) -> T:
    """Call ``function`` just below the recursion limit."""
    if frames is None:
        frame, used = sys._getframe(), 0
        while frame.f_back is not None:
            frame, used = frame.f_back, used + 1
        frames = sys.getrecursionlimit() - used - 80
    return function() if frames <= 0 else on_a_long_stack(function, frames - 1)


def on_a_small_stack[T](function: Callable[[], T]) -> T:
    """Code in C is limited by the bytes of its thread's stack. These do not suffice for ``DEEP``."""
    before = threading.stack_size(192 * 1024)
    try:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(function).result()
    finally:
        threading.stack_size(before)


stacks = pytest.mark.parametrize("on_stack", [on_a_short_stack, on_a_long_stack, on_a_small_stack])


@stacks
def test_the_nesting_limit_of_a_new_command_is_the_same_at_any_stack_depth(on_stack: Callable[..., Any]) -> None:
    body = on_stack(lambda: CODEC.encode_command(nested(MAX_COMMAND_DEPTH)))
    assert body == b"\x91" * MAX_COMMAND_DEPTH + b"\x00"
    for levels in (MAX_COMMAND_DEPTH + 1, DEEP, 5000):
        with pytest.raises(BadCommand):
            on_stack(lambda levels=levels: CODEC.encode_command(nested(levels)))


def test_a_command_that_contains_itself_is_refused() -> None:
    command: list[Any] = []
    command.append(command)
    with pytest.raises(BadCommand):
        CODEC.encode_command(command)


@stacks
def test_deep_commands_of_earlier_versions_decode_at_any_stack_depth(on_stack: Callable[..., Any]) -> None:
    command = on_stack(lambda: CODEC.decode_command(b"\x91" * DEEP + b"\x00"))
    assert levels_of(command) == DEEP


@stacks
def test_a_deeply_nested_result_is_encoded_and_decoded_at_any_stack_depth(on_stack: Callable[..., Any]) -> None:
    body = on_stack(lambda: CODEC.encode_result(nested(DEEP)))
    assert body == b"\x91" * DEEP + b"\x00"
    assert levels_of(on_stack(lambda: CODEC.decode_result(body))) == DEEP


class Last(SimpleStateMachine):
    """Keeps the last command."""

    state_type = Any

    def __init__(self) -> None:
        self.command: Any = None

    def apply(self, command: Any) -> None:
        self.command = command

    def get_state(self) -> Any:
        return self.command

    def set_state(self, state: Any) -> None:
        self.command = state


@stacks
async def test_a_deeply_nested_state_is_snapshotted_and_restored_at_any_stack_depth(
    on_stack: Callable[..., Any],
) -> None:
    machine, other = Last(), Last()
    machine.apply(nested(DEEP))
    chunks: AsyncIterator[bytes] = on_stack(machine.snapshot)
    meta = SnapshotMeta(LogId(LeaderId(1, "n1"), 9), StoredMembership(), "aa")
    await other.restore(meta, chunks)
    assert levels_of(other.command) == DEEP
    assert on_stack(other.digest) == machine.digest()


def test_deep_decoding_leaves_process_settings_unchanged() -> None:
    before = sys.getrecursionlimit(), threading.stack_size()
    CODEC.decode_command(b"\x91" * 1200 + b"\x00")
    assert (sys.getrecursionlimit(), threading.stack_size()) == before


SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=40)
    | st.binary(max_size=40)
    | st.sampled_from([b"\x91" * 300, "é" * 300])
    | st.builds(msgspec.msgpack.Ext, st.integers(0, 100), st.binary(max_size=20) | st.just(b"\x91" * 300))
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=5) | st.dictionaries(st.integers(0, 2**64 - 1) | st.text(), inner, max_size=5)
    ),
    max_leaves=15,
)


def depth_of(value: Any) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + max(map(depth_of, value)) if isinstance(value, list) and value else 0


@pytest.mark.slow
@given(VALUES)
def test_the_depth_check_on_encoded_bytes_matches_the_depth_of_the_value(value: Any) -> None:
    encoded, depth = msgspec.msgpack.encode([value]), depth_of([value])
    assert (is_deeper(encoded, depth - 1), is_deeper(encoded, depth)) == (True, False)


@pytest.mark.parametrize("size", [255, 256, 65_535, 65_536])
def test_the_depth_check_skips_over_long_values(size: int) -> None:
    text, data = "a" * size, b"\x91" * size
    for value in (text, data, msgspec.msgpack.Ext(1, data), [0] * size, dict.fromkeys(range(size), 0)):
        encoded = msgspec.msgpack.encode([value, nested(4)])
        assert (is_deeper(encoded, 4), is_deeper(encoded, 5)) == (True, False)
