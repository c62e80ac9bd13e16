"""Decoders raise only their typed error, whatever the input. Accepted input survives a round trip.

A share of the inputs runs with the ordinary tests, and ``-m fuzz`` runs more. Each input follows from its seed.
"""

import math
import re
import time
from pathlib import Path
from random import Random

import msgspec
import pytest
from seeding import seeds

from raftkit_core.network import wire
from raftkit_core.network.wire import REQUEST_TYPES
from suites.fuzz.mutate import made_by
from suites.fuzz.targets import TARGETS, Target

ROOT = Path(__file__).resolve().parents[3]
SHARE = 400
"""Number of inputs per target in the default test run."""
MANY = 4_000
"""Number of inputs per target in the long run."""
SLOW_SECONDS = 1.0
"""Limit on the CPU time of one input, in the long run. A small input that takes longer would allow a denial-of-service
attack."""


def run(name: str, target: Target, numbers: range, seconds_max: float = math.inf) -> tuple[int, int]:
    """How many inputs were refused and how many accepted."""
    refused = accepted = 0
    for number in numbers:
        random = Random(f"{name}/{number}")
        data = made_by(random, target.structured, random.choice(target.seeds))
        began = time.thread_time()
        try:
            target.decode(data)
            accepted += 1
        except target.allowed:
            refused += 1
        except BaseException as error:
            pytest.fail(f"-m fuzz --seeds {number}:1 ({data[:200]!r}): {type(error).__name__}: {error}")
        assert time.thread_time() - began < seconds_max, f"-m fuzz --seeds {number}:1 is slow"
    return refused, accepted


@pytest.mark.parametrize("name", TARGETS)
def test_valid_inputs_are_accepted(name: str) -> None:
    for seed in TARGETS[name].seeds:
        TARGETS[name].decode(seed)


@pytest.mark.slow
@pytest.mark.claim("threat-N9", "threat-T10")
@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.thorough(keep_one_in=6)
def test_decoders_raise_only_typed_errors(name: str) -> None:
    """Inputs that are made to break a parser, or damaged in transit, cause only the typed error (threats T10, N9)."""
    refused, accepted = run(name, TARGETS[name], range(SHARE))
    assert refused or not TARGETS[name].allowed, "no input was wrong: the mutations do not reach this decoder"
    assert accepted, "every input was wrong: the mutations go no deeper than the first byte"


@pytest.mark.fuzz
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.parametrize("numbers", [seeds(MANY, first=SHARE)], ids=str)
def test_decoders_raise_only_typed_errors_in_the_long_run(name: str, numbers: range) -> None:
    run(name, TARGETS[name], numbers, SLOW_SECONDS)


@pytest.mark.claim("threat-T10")
@pytest.mark.parametrize("kind", REQUEST_TYPES)
def test_accepted_input_survives_a_round_trip(kind: wire.Kind) -> None:
    name = "wire.append" if kind is wire.Kind.APPEND_ENTRIES else f"wire.request.{kind.name.lower()}"
    target = TARGETS[name]
    for number in range(SHARE // 4):
        random = Random(f"again/{name}/{number}")
        data = made_by(random, target.structured, random.choice(target.seeds))
        try:
            message = wire.decode_request(kind, data)
        except wire.FrameError:
            continue
        assert wire.decode_request(kind, wire.encode_request(kind, message)) == message


@pytest.mark.slow
@pytest.mark.thorough
def test_every_decoder_of_the_sources_is_fuzzed_or_named_here() -> None:
    """Fails for a new decoder until it is listed here, with the target that fuzzes it or the reason why none does."""
    reached = {
        "raftkit-core/src/raftkit_core/requests/forwarding.py": "a forwarded body: refused as BadRequest, as api.*",
        "raftkit-core/src/raftkit_core/services/members/changes.py": "only what it has just encoded",
        "raftkit-core/src/raftkit_core/util/upgrade_hints.py": "the installer's note on raftkit-core's origin",
        "raftkit-core/src/raftkit_core/requests/host.py": "only what it has just encoded",
        "raftkit-core/src/raftkit_core/runtime/held_writes.py": "only what it has just encoded",
        "raftkit-core/src/raftkit_core/runtime/effect_entries.py": "an envelope, as entry.*",
        "raftkit-core/src/raftkit_core/storage/data_folder.py": "rejoin.file",
        "raftkit-core/src/raftkit_core/storage/lock.py": "the holder's own note, which only a message shows",
        "raftkit-core/src/raftkit_core/storage/rows.py": "a snapshot of the user's own state, behind a checksum",
        "raftkit-core/src/raftkit_core/system/machine.py": "a snapshot's system section: sessions.records",
        "raftkit-core/src/raftkit_core/network/messages/": "messages.*",
        "raftkit-core/src/raftkit_core/state_machine/checked_snapshots.py": "a snapshot of the user's own state",
        "raftkit-core/src/raftkit_core/state_machine/interface.py": "kv.command",
        "raftkit-core/src/raftkit_core/kv/codec.py": "kv.command",
        "raftkit-core/src/raftkit_core/kv/arguments.py": "only what it has just encoded",
        "raftkit-core/src/raftkit_core/kv/table.py": "behind a checksum, as redis.*",
        "raftkit-core/src/raftkit_core/network/memory.py": "only what it has just encoded",
        "raftkit-core/src/raftkit_core/replicated/": "replicated.snapshot",
        "raftkit-core/src/raftkit_core/locks/state.py": "places.record",
        "raftkit-core/src/raftkit_core/sessions/state.py": "sessions.records",
        "raftkit-core/src/raftkit_core/system/stored_state.py": "system.section",
        "raftkit-core/src/raftkit_core/system/commands.py": "system.command",
        "raftkit-core/src/raftkit_core/storage/snapshot_format.py": "snapshot.container",
        "raftkit-core/src/raftkit_core/storage/segments/": "test_fuzz_segments.py",
        "raftkit-core/src/raftkit_core/offline/": "files an operator names, read while no node runs",
        "raftkit-core/src/raftkit_core/types/entry.py": "entry.*",
        "raftkit-core/src/raftkit_core/network/wire.py": "wire.*",
        "raftkit-core/src/raftkit_core/testing/": "files of the tests",
        "raftkit-core/src/raftkit_core/offline/archive.py": "behind a checksum and a digest; tests/core/offline",
        "raftkit-cli/src/raftkit_cli/": "cli.import; else its own files, and answers of client.answer",
        "raftkit-http/src/raftkit_http/": "api.*, etcd.txn, socket.*, client.*",
        "raftkit-redis/src/raftkit_redis/": "redis.*",
        "raftkit-sqlite/src/raftkit_sqlite/": "behind a checksum, as redis.*",
    }
    pattern = re.compile(r"(msgpack|json)\.(decode|Decoder)\b|json\.loads")
    missing = [
        str(path.relative_to(ROOT))
        for path in sorted(ROOT.glob("raftkit-*/src/**/*.py"))
        if pattern.search(path.read_text())
        and not any(str(path.relative_to(ROOT)).startswith(known) for known in reached)
    ]
    assert missing == []
    assert msgspec


class Canary:
    """An object whose pickle creates a folder when it is loaded, so that a test can detect unpickling."""

    def __reduce__(self) -> tuple[object, tuple[str]]:
        import os

        return os.mkdir, (CANARY,)


CANARY = "raftkit-canary-of-a-pickle"


@pytest.mark.claim("threat-T1")
@pytest.mark.parametrize("name", TARGETS)
def test_a_pickle_is_never_loaded(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deserializing never runs code (threat T1)."""
    import pickle

    monkeypatch.chdir(tmp_path)
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        data = pickle.dumps(Canary(), protocol)
        for payload in (data, msgspec.msgpack.encode(data), msgspec.json.encode(data)):
            try:
                TARGETS[name].decode(payload)
            except TARGETS[name].allowed:
                continue
    assert not Path(CANARY).exists()
