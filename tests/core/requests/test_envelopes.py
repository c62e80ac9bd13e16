"""The fast encoding of a command's envelope equals the generic one."""

from typing import Any, cast

import pytest

from raftkit_core.config import Config
from raftkit_core.errors import BadCommand
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.requests.envelopes import SHORT_BYTES, Envelopes
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.entry import ENVELOPE_VERSION, Envelope, decode_envelope, encode_envelope


def envelopes_of(machine: KvStateMachine, max_entry_bytes: int) -> Envelopes:
    levels = ClusterLevels("n1", machine, SystemMachine(), {}, lambda: (), is_held=False)
    return Envelopes(machine, levels, cast(Any, None), Config(max_entry_bytes=max_entry_bytes))


@pytest.mark.parametrize("name", ["kv/1", "m" * 40 + "/1"])
def test_a_fast_encoded_envelope_equals_the_generic_encoding(name: str) -> None:
    machine = KvStateMachine()
    machine.name = name  # type: ignore[misc]
    envelopes = envelopes_of(machine, 1 << 20)
    for size in [*range(SHORT_BYTES + 3), 65_535, 65_536]:
        body = bytes([size % 251]) * size
        envelope = Envelope(ENVELOPE_VERSION, name, 0, 0, 0, body)
        assert envelopes.around(body) == encode_envelope(envelope), size
        assert decode_envelope(envelopes.around(body)) == envelope, size


def test_the_size_limit_includes_the_envelope() -> None:
    envelopes = envelopes_of(KvStateMachine(), 100)
    assert len(envelopes.around(b"x" * 88)) == 100
    with pytest.raises(BadCommand, match="101 bytes"):
        envelopes.around(b"x" * 89)
