"""The dates of many leases keep their format, and are read in steps."""

from random import Random

import msgspec
import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.system.lease_times import LeaseTimes
from raftkit_core.system.machine import SystemMachine
from raftkit_core.system.stored_state import StoredState


def test_the_table_behaves_as_a_sorted_dict():
    random, times, model = Random(1), LeaseTimes(b"lease/r", {}), {}
    for step in range(8000):
        lease_id = random.randrange(1, 900)
        if random.random() < (0.8 if step < 3000 else 0.002):
            times.store(lease_id, step)
            model[lease_id] = step
        else:
            times.delete(lease_id)
            model.pop(lease_id, None)
        if not step % 500:
            assert (list(times.items()), len(times)) == (sorted(model.items()), len(model))


@pytest.mark.parametrize("count", [0, 14, 15, 3000, pytest.param(2**16, marks=pytest.mark.slow)])
def test_a_snapshot_has_the_bytes_of_a_plain_map(count):
    dates = {
        (b"lease/m" if each < 9 else b"lease/r") + each.to_bytes(8): (3 * each).to_bytes(8) for each in range(count)
    }
    records = {b"lease/cluster": b"ours"} | dates
    encoded = msgspec.msgpack.encode({"time_ms": 7, "records": records})
    system, other = SystemMachine(), SystemMachine()
    system.restore(encoded)
    assert system.records() == records | {b"time": b"\7"}
    other.restore_records(dict(reversed(system.records().items())))
    assert system.encode() == other.encode() == encoded
    assert len(list(StoredState().read_section(encoded))) >= count // 40_000
    with pytest.raises(StorageCorrupt):
        system.restore(encoded[:-3])

    disguised = {b"result": encoded}
    list((stored := StoredState()).read_section(msgspec.msgpack.encode({"time_ms": 7, "records": disguised})))
    assert (stored.others, len(stored.dates)) == (disguised, 0)
