"""The reader of the segment log, on damaged files and on nonsense with right checksums. A failure names its seed."""

from contextlib import closing
from itertools import pairwise
from random import Random

import pytest
import seeding
from segment_logs import files_in, held_in, make_small, put_back, store_in, write_sample

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError
from raftkit_core.storage.segments import manifest, store
from suites.fuzz.mutate import mutated, packed

pytestmark = pytest.mark.slow

SEEDS = pytest.mark.parametrize(
    "seeds",
    [range(100), pytest.param(seeding.seeds(1600, first=100), marks=[pytest.mark.fuzz, pytest.mark.timeout(900)])],
    ids=str,
)


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    make_small(monkeypatch)


@SEEDS
def test_a_changed_file_is_refused_or_gives_the_same_log(seeds, tmp_path):
    model, sound, refused = write_sample(tmp_path, is_closed=True), files_in(tmp_path), 0
    for seed in seeds:
        random = Random(seed)
        path = random.choice([path for path in sound if path.parent.name == "log"])
        put_back(tmp_path, sound | {path: mutated(random, sound[path])})
        try:
            assert held_in(tmp_path) == model, seed
        except StorageCorrupt:
            refused += 1
    assert 0 < refused < len(seeds)


@SEEDS
@pytest.mark.thorough
def test_nonsense_with_right_checksums_causes_only_typed_errors(seeds, tmp_path, monkeypatch):
    def change_one(encode, number):
        """Return an ``encode`` whose result is changed at one of its calls."""
        calls = iter(range(10**6))
        return lambda value: packed(random, encode(value)) if next(calls) == number else encode(value)

    refused = 0
    for seed in seeds:
        random = Random(seed)
        put_back(tmp_path, {})
        with monkeypatch.context() as patch:
            if seed % 4:
                patch.setattr(store, "encode", change_one(store.encode, random.randrange(24)))
            else:
                patch.setattr(manifest, "encode", change_one(manifest.encode, 4))
            try:
                write_sample(tmp_path, is_closed=False)
            except StorageCorrupt:  # a truncation has read the record
                continue
        try:
            model = held_in(tmp_path)
            with closing(store_in(tmp_path)) as log:
                log.open()
                log.payload_bytes(model.entries[0].index if model.entries else 0, 2**63)
        except StorageError, IdentityError:
            refused += 1
        except Exception as error:
            pytest.fail(f"seed {seed}: {error!r}")
        else:
            indexes = [entry.index for entry in model.entries]
            assert all(one + 1 == other for one, other in pairwise(indexes)), seed
    assert 0 < refused < len(seeds)
