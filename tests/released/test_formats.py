"""Replicated classes store, send and compare exactly what the releases did, as ``write_formats.py`` has recorded.

If a test here fails, take the change back or tie it to a new level. The golden files must never be written again.
"""

import ast
import json
from pathlib import Path
from urllib.parse import unquote, unquote_to_bytes

import golden_files
import msgspec
import pytest
from msgspec import inspect
from old_version import NEWEST, releases_since
from write_formats import RULES, apply, descriptions, formats, new_machine, text, values

import raftkit_core
from raftkit_core.replicated.encoding import datatypes
from raftkit_core.replicated.encoding.snapshot_frames import frame
from raftkit_core.replicated.leader import effects
from raftkit_core.replicated.tracking.timers import TIMERS_FRAME, Timer
from raftkit_core.testing.conformance.machine_case import meta_at, stream

MARK = "# stored format"
each_release = pytest.mark.parametrize("release", releases_since("0.1.15"))
each_sample = pytest.mark.parametrize(
    ("release", "rules"),
    [(release, rules) for rules in RULES for release in releases_since("0.1.25" if rules == "dated" else "0.1.15")],
)


def recorded(release, name):
    return golden_files.recorded(release, f"class-{name}")


ADDED_FIELDS = {"method", "date", "deque_lengths"}
"""They are at the end of an effect, where release 0.1.15 ignores them."""


def without_added_fields(entry):
    encoded = unquote_to_bytes(entry)
    added = ADDED_FIELDS.intersection(effects.decode_effect(encoded).__struct_fields__)
    return text(msgspec.msgpack.encode(msgspec.msgpack.decode(encoded, type=list[msgspec.Raw])[: -len(added)]))


def without_dates(encoded):
    """A timer ends with a date, which releases up to 0.1.24 ignore. It is 0 unless ``at`` has made the timer."""
    for timer in timers_in(msgspec.msgpack.decode(encoded)):
        encoded = encoded.replace(msgspec.msgpack.encode(timer), msgspec.msgpack.encode(timer[:-1]))
    return encoded


def timers_in(data):
    match data:
        case [bytes(), int(), int(), str(), bytes(), int(), int(), int(), int(), str(), 0]:
            yield data
        case list():
            for each in data:
                yield from timers_in(each)


def as_before_dates(today, rules):
    for step in today["log"].values() if rules == "on-leader" else ():
        step["entry"] = text(without_dates(unquote_to_bytes(step["entry"])))
    for position, chunk in enumerate(map(unquote_to_bytes, today["snapshot"])):
        frames = b""
        while chunk:
            end = 4 + int.from_bytes(chunk[:4])
            name, part = msgspec.msgpack.decode(chunk[4:end], type=tuple[str, msgspec.Raw])
            frames += frame(name, without_dates(bytes(part))) if name == TIMERS_FRAME else chunk[:end]
            chunk = chunk[end:]
        today["snapshot"][position] = text(frames)


def without_key(chunk, key):
    """A release ignores the keys of a snapshot's header that were added later."""
    name, header = msgspec.msgpack.decode(unquote_to_bytes(chunk)[4:], type=tuple[str, dict[str, msgspec.Raw]])
    del header[key]
    return text(frame(name, msgspec.msgpack.encode(header)))


@pytest.mark.slow
@each_release
def test_a_class_is_described_in_the_released_words(release):
    today = descriptions()
    for name, description in recorded(release, "descriptions").items():
        assert today[name] == description, name


@pytest.mark.slow
@each_sample
async def test_calls_give_the_released_entries_hashes_and_snapshot(release, rules):
    today = await formats(rules)
    released = recorded(release, rules)
    if release not in releases_since("0.1.25"):
        as_before_dates(today, rules)
    if release == "0.1.15" and rules == "on-leader":
        for step in today["log"].values():
            step["entry"] = without_added_fields(step["entry"])
    if release == "0.1.15" and rules == "level-5":
        today["snapshot"][0] = without_key(today["snapshot"][0], "places")
    if release in ("0.1.15", "0.1.16") and rules == "on-leader":
        today["snapshot"][0] = without_key(today["snapshot"][0], "last_change")
    for name, step in released["log"].items():
        assert today["log"][name] == step, name
    assert today == released


@pytest.mark.slow
@each_sample
async def test_a_follower_applies_the_released_log(release, rules):
    machine = new_machine(rules)
    released = recorded(release, rules)
    for name, step in released["log"].items():
        applied = await apply(machine, step["index"], step["time_ms"], unquote_to_bytes(step["entry"]))
        assert applied == step["applied"], name
    assert values(machine) == released["values"]


@pytest.mark.slow
@each_sample
async def test_the_released_snapshot_is_restored(release, rules):
    machine = new_machine(rules)
    released = recorded(release, rules)
    *_, last = released["log"].values()
    meta = msgspec.structs.replace(meta_at(last["index"]), time_ms=last["time_ms"])
    await machine.restore(meta, stream([unquote_to_bytes(chunk) for chunk in released["snapshot"]]))
    assert not machine.has_other_hash
    assert machine.digest() == last["applied"]["digest"]
    assert values(machine) == released["values"]


# --- the sample is complete -------------------------------------------------------------------------------------------


def test_the_sample_has_every_form_of_effect():
    sample = recorded(NEWEST, "on-leader")["log"] | {"dated": recorded(NEWEST, "dated")["log"]["plan for tomorrow"]}
    log = [effects.decode_effect(unquote_to_bytes(step["entry"])) for step in sample.values()]
    long = [each for each in log if isinstance(each, effects.Effect)]
    timers = [timer for each in long for _, timer in each.timers]
    for kind in (effects.Effect, effects.Assignment, Timer):
        for field in kind.__struct_fields__:
            assert any(getattr(each, field) for each in log + timers if isinstance(each, kind)), field
    assert None in timers

    plain = [step for each in long for _, steps in each.changes for step in steps]
    typed = [step for each in long for _, _, steps in each.typed_changes for step in steps]
    actions = {effects.CLEAR, effects.REMOVE, effects.REPLACE, effects.ADD, effects.MOVE, effects.WINDOW}
    assert {action for action, _ in plain} == {action for action, _ in typed} == actions
    assert any(len(parts) > 1 for _, parts in typed)


def test_the_sample_has_every_supported_type():
    classes = [each for module in (inspect, datatypes) for each in vars(module).values() if isinstance(each, type)]
    known = {each.__name__ for each in classes if issubclass(each, inspect.Type)}
    abstract = {"Type", "CollectionType", "MappingType"}
    unsupported = {
        "CustomType",
        "RawType",
        "ExtType",
        "MemoryViewType",
        "FrozenDictType",
    }  # the manual omits them
    attributes = new_machine("on-leader").schema.attributes.values()
    used = {type(info).__name__ for each in attributes for info in datatypes.types_in(each.shape.info)}
    assert known - abstract - unsupported - used == set()


def marked_texts(source):
    """Yield the string literals in the statements that are marked as a stored format, without docstrings."""
    lines = source.splitlines()
    for statement in ast.walk(ast.parse(source)):
        if isinstance(statement, ast.stmt) and lines[statement.lineno - 1].endswith(MARK):
            docstrings = [each.value for each in ast.walk(statement) if isinstance(each, ast.Expr)]
            for each in ast.walk(statement):
                if isinstance(each, ast.Constant) and isinstance(each.value, str) and each not in docstrings:
                    yield each


@pytest.mark.slow
def test_the_sample_has_every_stored_phrase():
    sources = [path.read_text() for path in Path(raftkit_core.__file__).parent.rglob("*.py")]
    texts = {each.value for source in sources if MARK in source for each in marked_texts(source)}
    phrases = {text for text in texts if " " in text or text.startswith("<")}
    sample = unquote("".join(json.dumps(recorded(NEWEST, name)) for name in (*RULES, "descriptions")))
    assert "a type" in phrases
    assert {phrase for phrase in phrases if phrase not in sample} == set()
