"""Random programs over random state types must do what plain Python does on a deep copy.

The model copies the state, runs the program, and sends all of the state through MessagePack; after any error it keeps
the old state. ``--seeds FIRST:COUNT`` runs other seeds than the default ones.
"""

import copy
from contextlib import suppress
from random import Random

import msgspec
import pytest
from seeding import seeds

from core.replicated.random_programs import Failed, Program, random_class, round_trip, shown
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.replicated.encoding import copying, snapshot_frames, values
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running import state
from raftkit_core.replicated.tracking import containers, deques, view
from raftkit_core.system.outcomes import MASK
from raftkit_core.testing.conformance.machine_case import batch_of, meta_at

pytestmark = pytest.mark.slow

SEEDS = seeds(60)
COMMANDS = 40


class Model:
    def __init__(self, root, firsts):
        self.root = root
        self.type = msgspec.defstruct("state", [(name, each.annotation) for name, each in root.parts.items()])
        self.state = round_trip(firsts, self.type)

    def inner(self, state, seed, held):
        """Run a nested command on a copy first, so that a failure leaves the real state unchanged."""
        trial, objects = copy.deepcopy((state, [value for value, _ in held]))
        Program(trial, self.root, seed, self.inner, zip(objects, [each for _, each in held], strict=True)).run()
        return Program(state, self.root, seed, self.inner, held).run()

    def run(self, seed):
        trial = copy.deepcopy(self.state)
        try:
            seen = Program(trial, self.root, seed, self.inner).run()
            self.state = round_trip(trial, self.type)
        except Failed:
            return "Failed"
        except msgspec.ValidationError, OverflowError:
            return "TypeError"
        return seen

    def shown(self):
        return shown(list(msgspec.structs.astuple(self.state)))

    def look(self, seed):
        with suppress(Failed):
            return Program(copy.deepcopy(self.state), self.root, seed, lambda *_: [], is_query=True).run()
        return "Failed"


def method(machine, name):
    return machine.schema.methods.get(name) or machine.schema.methods[f"inner.{name}"]


def shown_state(machine):
    return shown(list(machine.schema.values_of(machine.get_state()).values()))


def apply(machine, seed):
    (result,) = machine.apply(batch_of(1, [method(machine, "run").call((seed, []), {})]))
    return result.raised if isinstance(result, CommandRejected) else result


def look(machine, seed):
    try:
        return machine.query(method(machine, "look").call((seed,), {}))
    except CommandRejected as refusal:
        return refusal.raised


def state_hash(machine):
    return int(b"".join(machine._digested()), 16)


async def check(seed, monkeypatch, has_added=False):
    random = Random(seed)
    monkeypatch.setattr(state, "EAGER_REORDER_KEYS", random.choice((0, 1000)))
    kind, root, firsts = random_class(random, has_added)
    monkeypatch.setattr(view, "SMALL_ITEMS", seed % 3)  # so that snapshots split small containers too
    monkeypatch.setattr(snapshot_frames, "FRAME_VALUES", 2 + seed % 4 * 2)
    model, make = Model(root, firsts), machine_type.__wrapped__(kind)
    replayed, restored = make(), make()
    expected_hash, snapshot, since = state_hash(replayed), None, []
    for number in range(COMMANDS):
        where, program = f"seed {seed}, command {number}", random.getrandbits(32)
        if snapshot is None and random.random() < 0.15:
            snapshot, since = replayed.snapshot(), []
        if random.random() < 0.3:
            with suppress(ConfigError):  # the query tried to change a dict or a set
                assert look(replayed, program + 1) == model.look(program + 1), where
        expected = model.run(program)
        assert apply(replayed, program) == expected, where
        expected_hash += replayed.outcomes[0] if isinstance(expected, list) else 0
        if snapshot is not None and random.random() < 0.4:  # read the snapshot some commands after it was taken
            restored = make()
            await restored.restore(meta_at(1), snapshot)
            assert not restored.has_other_hash, where
            snapshot = None
            for earlier in since:
                apply(restored, earlier)
        since.append(program)
        assert apply(restored, program) == expected, where
        assert restored.outcomes == replayed.outcomes, where
        assert shown_state(restored) == model.shown(), where
    assert shown_state(replayed) == model.shown(), f"seed {seed}"
    assert replayed.digest() == restored.digest(), f"seed {seed}"
    assert state_hash(replayed) & MASK == expected_hash & MASK, f"seed {seed}: the outcomes miss a change"


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_added", [False, True], ids=["types of msgspec", "added types"])
@pytest.mark.parametrize("first", SEEDS[::30])
@pytest.mark.thorough(unless="^0-types of msgspec$")
async def test_random_programs_agree_with_plain_python(first, has_added, monkeypatch):
    for seed in range(first, min(first + 30, SEEDS.stop)):
        await check(seed, monkeypatch, has_added)


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", [7000666, 7000941, 7000992])
@pytest.mark.thorough(unless="7000992")
async def test_programs_of_regression_seeds_agree_with_plain_python(seed, monkeypatch):
    await check(seed, monkeypatch)


@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_a_default_of_a_model_that_is_changed_in_place_stays_unset(monkeypatch):
    await check(45000273, monkeypatch, has_added=True)


@pytest.mark.thorough
def test_every_random_class_can_be_initialized_under_the_rules_of_0_1_13():
    """A node uses the rules of 0.1.13 until the first log entries have raised the feature level."""
    for seed in SEEDS:
        machine = machine_type.__wrapped__(random_class(Random(seed), seed % 2)[0])()
        machine.system_level = 1
        machine.reset()


BUGS = {
    "methods get committed values": (copying.Shape, "copy", lambda self, value, is_for_query: value),
    "values are kept as they are": (copying.Shape, "restored", lambda self, value, before, losses: (value, 0)),
    "inner commands keep objects": (values.Backup, "restore", lambda self: False),
    "removed keys come back last": (containers.StateDict, "in_order", lambda self: self),
    "sets are not rolled back": (containers.StateSet, "roll_back", containers.StateSet.commit),
    "snapshots see later commands": (view.View, "keep", lambda self, container: None),
    "lengths are not checked": (copying.Entries, "check_length", lambda self, length: None),
    "sets are not hashed": (state, "items_hash", lambda seed, items, newer: 0),
}
BUGS_IN_ADDED_TYPES = {
    "deques are not rolled back": (deques.StateDeque, "roll_back", deques.StateDeque.commit),
    "methods get committed items": (deques.StateDeque, "_lent", lambda self, index, item: item),
    "changes of deques are not hashed": (state, "neighbours_hash", lambda seed, left, right: 0),
    "ordered dicts lose their order": (state, "align", lambda value: None),
}


@pytest.mark.virtual_time
@pytest.mark.parametrize("bug", BUGS | BUGS_IN_ADDED_TYPES)
@pytest.mark.thorough(unless="^methods get committed items$")
async def test_the_programs_find_a_planted_bug(bug, monkeypatch):
    monkeypatch.setattr(*(BUGS | BUGS_IN_ADDED_TYPES)[bug])
    with pytest.raises(AssertionError, match="seed"):  # noqa: PT012 - some seed finds it
        for seed in range(200):
            await check(seed, monkeypatch, bug in BUGS_IN_ADDED_TYPES)
