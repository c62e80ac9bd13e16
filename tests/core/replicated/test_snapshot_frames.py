"""Frames are bounded by bytes, so that a snapshot is built and loaded in little memory."""

import random
import tracemalloc
from collections import deque
from dataclasses import dataclass
from itertools import chain
from typing import Any

import msgspec
import pytest

from core.replicated.working_copies import machine_of, no_checkpoints, restored
from raftkit_core import Replicated, command
from raftkit_core.replicated.encoding.snapshot_frames import FRAME_BYTES, groups_of, packed, parts_of

LARGE = bytes(50_000)
ORDERS = {
    "large": [LARGE] * 400,
    "small first": [b""] * 1000 + [LARGE] * 400,
    "in turns": ([b""] * 500 + [LARGE] * 100) * 4,
}


@dataclass(frozen=True)
class File:
    content: bytes


class Archive(Replicated, name="archive/1", run_on="leader"):
    plain: dict[int, bytes]
    records: dict[int, File]
    untyped: dict[int, Any]
    nested: dict[int, dict[int, dict[int, bytes]]]
    listed: list[bytes]
    window: deque[bytes]

    @command
    def nothing(self) -> None:
        pass


def in_fifties(values):
    return {start: dict(enumerate(values[start : start + 50])) for start in range(0, len(values), 50)}


SHAPES = {
    "plain": lambda values: dict(enumerate(values)),
    "records": lambda values: dict(enumerate(map(File, values))),
    "untyped": lambda values: dict(enumerate(values)),
    "nested": lambda values: {0: in_fifties(values)},
    "listed": list,
    "window": lambda values: deque(values, maxlen=5000),
}


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("attribute", SHAPES)
@pytest.mark.thorough(keep_one_in=8)
async def test_twenty_megabytes_need_small_frames_and_little_memory(monkeypatch, attribute, order):
    no_checkpoints(monkeypatch)
    machine = machine_of(Archive)
    dict.pop(machine._state.root, attribute)
    machine._state.load(attribute, SHAPES[attribute](ORDERS[order]))
    machine._state.unassigned.discard(attribute)
    machine._state.hash = sum(machine._state.hashes())
    tracemalloc.start()
    try:
        sizes = list(map(len, machine._state.frames()))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert sum(sizes) > 400 * len(LARGE)
    assert max(sizes) < 3 * FRAME_BYTES + 100
    assert peak < 5_000_000
    assert restored(machine, Archive).digest() == machine.digest()


@pytest.mark.parametrize("count", [0, 1, 7, 8, 15, 16, 17, 33, 8192, 8193, 16_385])
def test_the_parts_have_all_items_in_order(count):
    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    values = random.Random(count).choices([0, "text", bytes(9000), bytes(200_000)], [500, 500, 10, 1], k=count)
    assert [each for part in parts_of(values, encode) for each in decode(part)] == values
    maps = packed(groups_of(chain.from_iterable(enumerate(values)), encode, is_map=True), is_map=True)
    assert [each for part in maps for each in decode(part).items()] == list(enumerate(values))
