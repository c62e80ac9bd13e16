"""Small segment logs for tests, random batches for them, and a model of what they must hold."""

import os
from contextlib import closing
from typing import NamedTuple

from live_folders import contents

from raftkit_core.clock import SystemClock
from raftkit_core.storage.interface import LogBatch, LogState
from raftkit_core.storage.segments import files, store
from raftkit_core.testing.conformance.log_case import identity, log_id, vote
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import NORMAL, Entries
from raftkit_core.types.log_id import index_of, next_index


class NoThread:
    """Works in the caller's thread, so that a seed decides everything."""

    def __init__(self, target, args, **_):
        self.start = lambda: target(*args)

    def join(self):
        pass


def make_small(monkeypatch):
    """Give segments a few sectors, prepare them without a thread, and skip the real syncs."""
    monkeypatch.setattr(files, "SEGMENT_BYTES_MIN", 2048)
    monkeypatch.setattr(files, "SEGMENT_BYTES_MAX", 8192)
    monkeypatch.setattr(files, "Thread", NoThread)
    monkeypatch.setattr(store, "MARK_BYTES", 700)
    monkeypatch.setattr("raftkit_core.util.durable_files._FULL_SYNC", None, raising=False)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: None, raising=False)


def store_in(data_dir):
    return store.SegmentStore(data_dir / "log", AdapterContext("n1", clock=SystemClock(), data_dir=data_dir))


def abandon(log):
    """End ``log`` as the end of its process would."""
    log._release(withdraw=False)


class Model(NamedTuple):
    identity: object = None
    state: LogState = LogState()
    entries: tuple = ()

    def after(self, batch):
        entries, purged = self.entries, batch.purge_upto or self.state.last_purged
        if batch.truncate_since is not None:
            entries = [each for each in entries if each.index < batch.truncate_since]
        entries = (*(each for each in entries if each.index > index_of(purged)), *batch.entries)
        last = entries[-1].log_id if entries else purged
        committed = batch.committed or self.state.committed
        committed = last if index_of(committed) > index_of(last) else committed
        return Model(self.identity, LogState(batch.vote or self.state.vote, committed, purged, last), entries)


def held_by(log):
    """Read all of the open ``log``."""
    entries, first = [], next_index(log.state.last_purged)
    while first + len(entries) <= index_of(log.state.last_log_id):
        entries += log.read(first + len(entries), 2**63, 3000)
    return Model(log.manifest.identity, log.state, tuple(entries))


def held_in(data_dir):
    with closing(store_in(data_dir)) as log:
        log.open()
        return held_by(log)


def random_batch(random, model):
    """Mostly appends. Payloads are often zeros, which must not pass for sectors that were never written."""
    first, stop = next_index(model.state.last_purged), next_index(model.state.last_log_id)
    term = 1 if model.state.vote is None else model.state.vote.term
    new_vote = since = upto = None
    if random.random() < 0.15:
        new_vote = vote(term := term + 1)
    if random.random() < 0.1:
        stop = since = random.randint(max(first, stop - random.choice((3, 40))), stop)
    if random.random() < 0.08:
        upto = log_id(term, random.randint(first, stop + 1))
        stop = max(stop, upto.index + 1)
    sizes = random.choices((0, 20, 200, 1500, 9000), (5, 50, 30, 14, 1), k=random.choice((0, 1, 1, 1, 2, 5)))
    payloads = [random.choice((bytes, random.randbytes))(random.randint(size // 2, size)) for size in sizes]
    times = random.choice((None, list(range(len(payloads)))))
    entries = Entries(log_id(term, stop), len(payloads) - 1, NORMAL, payloads, times) if payloads else []
    committed = entries[0].log_id if entries and random.random() < 0.5 else None
    return LogBatch(new_vote, since, upto, random.choice((entries, list(entries))), committed)


def write_sample(data_dir, *, is_closed):
    """Write three segments with every kind of record. The last record spans sectors of zeros. Returns the model."""
    log = store_in(data_dir)
    log.open()
    log.save_identity(identity())
    model = Model(identity())

    def write(count, payload, **fields):
        nonlocal model
        first = log_id(len(model.entries) + 1, fields.get("truncate_since", next_index(model.state.last_log_id)))
        batch = LogBatch(entries=Entries(first, 5, NORMAL, [payload] * count) if count else (), **fields)
        log.write(batch)
        model = model.after(batch)

    try:
        write(3, b"first", vote=vote(1))
        while log.manifest.active < 3:
            write(2, b"\1" + bytes(150), committed=log_id(1, 2))
        write(1, b"replaced", truncate_since=index_of(model.state.last_log_id) - 3)
        for _ in range(6):
            write(1, b"x" * 200)
        write(0, b"", purge_upto=log_id(1, 1))
        write(0, b"", vote=vote(99))
        write(1, bytes(1300) + b"\1")
    finally:
        log.close() if is_closed else abandon(log)
    return model


def files_in(folder):
    return {folder / path: content for path, content in contents(folder).items()}


def put_back(folder, earlier):
    """Make the files below ``folder`` equal to ``earlier``, a result of :func:`files_in`."""
    found = files_in(folder)
    for path in found.keys() - earlier.keys():
        path.unlink()
    for path, content in earlier.items():
        if found.get(path) != content:
            path.unlink(missing_ok=True)
            path.write_bytes(content)
