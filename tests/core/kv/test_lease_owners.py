"""The owner of a lease in snapshots."""

import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.kv.format import StateDecoder, encode_lease, encode_state
from raftkit_core.types.keys import KeyRecord, Lease

OWNED = Lease(2, 1000, 1, 2, owner="patroni")


def decoded(*chunks):
    decoder = StateDecoder(9)
    items = [item for chunk in chunks for item in decoder.feed(chunk)]
    decoder.finish()
    return items


def test_an_owner_is_restored_wherever_the_stream_is_split():
    state = [Lease(1, 1000), OWNED, Lease(3, 1000), KeyRecord("a", b"1", 4, 4, 1, lease=2)]
    stream = b"".join(encode_state(state))
    for at in range(len(stream)):
        assert decoded(stream[:at], stream[at:]) == state


@pytest.mark.parametrize("at", [8, 15, 16, 30])
def test_a_damaged_owner_is_refused(at):
    row = bytearray(encode_lease(Lease(2, 1000, owner="patroni")))
    row[at] = 0xFF
    with pytest.raises(StorageCorrupt):
        decoded(bytes(row))
