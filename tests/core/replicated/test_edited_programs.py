"""Random programs over records with defaults, unions and validators must do what plain Python does, also after the
class has been edited between a snapshot and its restore, and on a later day.

The model never encodes anything. ``--seeds FIRST:COUNT`` runs other seeds than the default ones.
"""

import copy
from functools import cache
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from seeding import seeds

from core.replicated.random_models import Release, Surroundings, carried, edit, random_design, records_in, shown
from raftkit_core.errors import CommandRejected, LevelMismatch
from raftkit_core.replicated.editing import layouts
from raftkit_core.replicated.encoding import readers, round_trip, stored_form
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.schema import encode_call, query_as_json
from raftkit_core.replicated.tracking.timers import Fire
from raftkit_core.testing.conformance.machine_case import chunks_of, meta_at, stream

pytestmark = pytest.mark.slow

SEEDS = seeds(20)
COMMANDS = 10


class Node:
    """A machine with its log, reached as a remote client reaches it."""

    def __init__(self, release):
        self.machine = machine_type.__wrapped__(release.app)()
        self.app = release.app(self)
        self.log = []

    def write(self, call):
        codec = self.machine.codec
        self.log.append(codec.encode_command(call if type(call) is Fire else codec.decode_request(encode_call(call))))
        return codec.decode_result(self.apply(self.log[-1]))

    def apply(self, body):
        self.machine.time_ms += 1
        return self.machine.codec.encode_result(self.machine.apply(self.machine.codec.decode_command(body)))

    def read(self, call, policy):
        return self.machine.query(msgspec.to_builtins(query_as_json(call)))

    def replay(self, log):
        for body in log:
            try:
                self.apply(body)
            except CommandRejected as refusal:
                assert refusal.raised == "LookupError", refusal  # noqa: PT017

    async def restored(self, release):
        other = Node(release)
        await other.machine.restore(meta_at(1), stream(await chunks_of(self.machine)))
        other.machine.time_ms = self.machine.time_ms
        assert not other.machine.has_other_hash
        return other

    def shown(self):
        state = self.machine.get_state()
        assert shown(self.app.everything().result()) == shown((state.items, state.history))
        return shown((state.items, state.history))


def run(random, release, node, model):
    """Run commands on ``node`` and on ``model``, which is ``(items, history, timers)``. Return the new model."""
    for _ in range(COMMANDS):
        items, history, timers = carried(model, release)
        key, value, seed = random.randrange(4), release.value(random, release.design.item), random.getrandbits(32)
        match random.randrange(7):
            case 0 | 1:
                items[key] = value
                assert shown(node.app.put(key, value).result()) == shown(value)
            case 2:
                timers.pop(key, None)
                timers[key] = value
                node.app.put_later(key, value).result()
            case 3 if timers:
                items[key] = timers.pop(key := next(iter(timers)))
                node.write(Fire())
            case _:
                try:
                    release.change(SimpleNamespace(items=items, history=history), Random(seed))
                except LookupError:
                    with pytest.raises(LookupError):
                        node.app.change(seed).result()
                    continue
                node.app.change(seed).result()
        model = items, history, timers
        for each in records_in(model):
            if hasattr(each, "twice"):
                each.twice = 2 * each.n
        assert node.shown() == shown(model[:2])
    return model


async def check(seed):
    random = Random(seed)
    Surroundings.begin(0)
    first = Release(random_design(random))
    node = Node(first)
    model = run(random, first, node, ({}, [], {}))

    Surroundings.begin(1)
    replayed = Node(first)
    replayed.replay(node.log)
    assert replayed.shown() == (await node.restored(first)).shown() == shown(model[:2])
    assert replayed.machine.digest() == node.machine.digest()

    design = copy.deepcopy(first.design)
    is_contradicted = edit(random, design, first, model)
    second = Release(design)
    try:
        edited = await node.restored(second)
    except LevelMismatch as refusal:
        assert is_contradicted, refusal  # noqa: PT017
        return
    assert not is_contradicted
    assert edited.shown() == shown(carried(model[:2], second))
    if all(set(old.fields) <= set(new.fields) for old, new in zip(first.design.records, design.records, strict=True)):
        assert (await edited.restored(first)).shown() == shown(model[:2]), "the edit cannot be taken back"
    model = run(random, second, edited, model)
    Surroundings.begin(2)
    assert (await edited.restored(second)).shown() == shown(carried(model[:2], second))


async def check_seeds(seeds):
    for seed in seeds:
        try:
            await check(seed)
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error


@pytest.fixture(autouse=True)
def surroundings(tmp_path, monkeypatch):
    monkeypatch.setattr(Surroundings, "folder", tmp_path)


@pytest.mark.virtual_time
@pytest.mark.parametrize("first", SEEDS[::50])
async def test_edited_programs_agree_with_plain_python(first):
    await check_seeds(range(first, min(first + 50, SEEDS.stop)))


@pytest.mark.virtual_time
async def test_programs_of_regression_seeds_agree_with_plain_python():
    await check_seeds([39123912, 42000077, 42001072, 230075070])


def wrong_marks(change):
    plan = stored_form._mark_plan
    return cache(lambda *arguments: plan(*change(*arguments)))


BUGS = {
    "all fields count as set": (
        1,
        stored_form,
        "_mark_plan",
        wrong_marks(lambda model, given, names, *kinds: (model, names, names, *kinds)),
    ),
    "unions have no tags": (4, readers, "_marked_name", lambda encoded: None),
    "scalars in unions have no tags": (
        16,
        stored_form,
        "_mark_plan",
        wrong_marks(lambda model, given, names, *_: (model, given, names, *map(type, names))),
    ),
    "stored values are validated": (
        3,
        readers._Model,
        "completed",
        lambda self, model, _: self.run_code(model, readers.STORED),
    ),
    "old fields are validated": (3, round_trip.Losses, "is_excused", lambda self, model, error: False),
    "edits may drop fields": (40, layouts.Edit, "check_fields", readers.Reading.check_fields),
}
"""A seed that finds each bug, and what to replace by what."""


@pytest.mark.virtual_time
@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.thorough(keep_one_in=2)
async def test_the_edited_programs_find_a_planted_bug(bug, monkeypatch):
    monkeypatch.setattr(*BUGS[bug][1:])
    with pytest.raises(AssertionError, match="seed"):
        await check_seeds([BUGS[bug][0]])
