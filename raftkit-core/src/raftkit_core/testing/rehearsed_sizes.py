"""Finds the calls and changes that a cluster with default settings would refuse for their size."""

from collections.abc import Iterable
from typing import Any

from raftkit_core.config import Config
from raftkit_core.errors import RaftError
from raftkit_core.replicated.encoding.values import ENCODING_ERRORS, encode
from raftkit_core.replicated.running.codec import repeated_bytes
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.replicated.tracking.containers import ABSENT, Container
from raftkit_core.state_machine.effects import MAX_DRAINING_BYTES, MAX_EFFECT_BYTES
from raftkit_core.state_machine.nesting import check_values
from raftkit_core.types.entry import ENVELOPE_VERSION, Envelope, encode_envelope

_DEFAULTS = Config()


def refusal_of_call(machine: ReplicatedMachine, body: bytes) -> str | None:
    size = len(encode_envelope(Envelope(ENVELOPE_VERSION, machine.name, 0, 0, 0, body)))
    size -= repeated_bytes(machine.codec, body)
    if size > _DEFAULTS.max_entry_bytes:
        return f"the call takes {size} bytes, and max_entry_bytes is {_DEFAULTS.max_entry_bytes}"
    try:
        check_values(body, _DEFAULTS)
    except RaftError as error:
        return error.message
    return None


class EffectSize:
    """Estimates the effect of a command from the containers that it has ``touched``. A real effect needs a working
    copy, and a second run of the method."""

    def __init__(self, touched: Iterable[Any] = ()) -> None:
        self._size_bytes = 0
        self._drained_bytes = 0
        for container in touched:
            for key, old in container.before.items():
                if isinstance(container, set):
                    self._size_bytes += len(_encoded(key)) * (old != (key in container))
                elif isinstance(container, dict):
                    self._add(key, old, dict.get(container, key, ABSENT))
                else:
                    self._add(ABSENT, old, container.item_at(key))

    def _add(self, key: Any, old: Any, new: Any) -> None:
        if new is old:
            return
        before, after = b"" if isinstance(old, Container) else _encoded(old), _encoded(new)
        if after != before:
            self._size_bytes += len(_encoded(key)) + len(after)
            self._drained_bytes += len(before) * (len(after) < len(before))

    def refusal(self, result: Any) -> str | None:
        size = self._size_bytes + len(_encoded(result))
        if size <= min(MAX_EFFECT_BYTES + self._drained_bytes, MAX_DRAINING_BYTES):
            return None
        return f"its changes and its result take about {size} bytes, and MAX_EFFECT_BYTES is {MAX_EFFECT_BYTES}"


def _encoded(value: Any) -> bytes:
    try:
        return b"" if value is ABSENT else encode(value)
    except (*ENCODING_ERRORS, RecursionError):  # the command's own check reports that
        return b""
