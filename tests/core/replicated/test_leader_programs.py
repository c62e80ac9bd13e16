"""Random programs that run on the leader must do what plain Python does: on the leader, whose committed state lags
behind its working copy, on a follower that applies only effects, and on one that restores snapshots.

``--seeds FIRST:COUNT`` runs other seeds than the default ones.
"""

import copy
from collections import deque
from contextlib import contextmanager, suppress
from random import Random

import pytest
from seeding import seeds

from core.replicated import random_models
from core.replicated.random_ledgers import World
from core.replicated.random_models import Release, Surroundings, carried, edit, random_design, shown
from core.replicated.random_programs import random_class
from core.replicated.test_against_plain_python import Model, look, method, shown_state, state_hash
from core.replicated.test_edited_programs import run
from core.replicated.working_copies import Leader, apply, finished, machine_of, no_checkpoints, on_leader, restored
from raftkit_core.errors import CommandRejected, ConfigError, LevelMismatch
from raftkit_core.replicated.encoding import readers, snapshot_frames
from raftkit_core.replicated.leader import effects, working_copy, working_state
from raftkit_core.replicated.running import state
from raftkit_core.replicated.tracking import view
from raftkit_core.system.outcomes import MASK
from raftkit_core.testing.conformance.machine_case import meta_at
from raftkit_core.util.profiling import profiled

pytestmark = pytest.mark.slow

SEEDS = seeds(6)
COMMANDS = 40
LEDGER_COMMANDS = 12


class CheckedLeader(Leader):
    def run(self, call):
        before = self.machine.digest()
        effect = super().run(call)
        assert self.machine.digest() == before, "a run has changed the committed state"
        return effect


def check_containers(seed, monkeypatch):
    random = Random(seed)
    kind, root, firsts = random_class(random, seed % 2)
    kind, model = on_leader(kind), Model(root, firsts)
    for module, name, values in (  # so that small containers take the ways of large ones too
        (state, "EAGER_REORDER_KEYS", (0, 1000)),
        (view, "SMALL_ITEMS", (0, 1, 64)),
        (snapshot_frames, "FRAME_VALUES", (2, 6, 16_384)),
        (effects, "UNSPLIT_ITEMS", (0, 256)),
        (working_state, "COPY_STEP_ITEMS", (2, 1000, 1000)),
        (working_state, "KEPT_ITEMS", (0, 0, 70)),
    ):
        monkeypatch.setattr(module, name, random.choice(values))
    monkeypatch.setattr(effects, "LONG_LIST_ITEMS", seed % 3)
    leader = CheckedLeader(kind, followers=[machine_of(kind), machine_of(kind)])
    committed, expected, snapshot, since = copy.copy(model), deque(), None, 0

    def apply_all_but(left):
        while len(expected) > left:
            (result,), (wanted, committed.state) = leader.apply(len(expected) - 1), expected.popleft()
            assert (result.raised if isinstance(result, CommandRejected) else result) == wanted
        for machine in (leader.machine, *leader.followers):
            assert shown_state(machine) == committed.shown()

    for _ in range(COMMANDS):
        program, fate = random.getrandbits(32), random.random()
        effect = leader.run(method(leader.machine, "run").call((program, []), {}))
        if fate < 0.1:
            leader.copy.undo()
        elif fate < 0.2:
            leader.keep(leader.copy.reject(CommandRejected("too large")))
            expected.append((None, model.state))
        else:
            leader.keep(effect)
            expected.append((model.run(program), model.state))
        if random.random() < 0.3:
            with suppress(ConfigError):  # the query tried to change a dict or a set
                assert look(leader.machine, program + 1) == committed.look(program + 1)
        if snapshot is None and random.random() < 0.15:
            snapshot, since = leader.machine.snapshot(), len(leader.log) - len(expected)
        apply_all_but(random.randrange(5))
        if snapshot is not None and random.random() < 0.4:  # read the snapshot some effects after it was taken
            other = leader.followers[1] = machine_of(kind)
            finished(other.restore(meta_at(1), snapshot))
            assert not other.has_other_hash
            snapshot = None
            for earlier in leader.log[since : len(leader.log) - len(expected)]:
                apply(other, earlier)
        if random.random() < 0.1:
            apply_all_but(0)
            leader.machine, leader.followers[0] = leader.followers[0], leader.machine
            leader.elect()
    apply_all_but(0)
    assert len({state_hash(each) & MASK for each in (leader.machine, *leader.followers)}) == 1
    restored(leader.machine, kind)  # checks that the outcomes add up to the state's hash


@contextmanager
def no_code_runs():
    ran = []

    def on_event(frame, event, _):
        code = frame.f_code
        if code.co_filename == random_models.__file__ and code.co_name in ("check", "derive", "post_init", "not_past"):
            ran.append(code.co_name)

    with profiled(on_event):
        yield
    assert not ran


class Node(CheckedLeader):
    def __init__(self, release, machine=None, followers=()):
        super().__init__(release.app, machine, followers)

    def shown(self):
        return shown(self.app.everything().result())


def release_of(design):
    release = Release(design)
    release.app = on_leader(release.app)
    machine_of(release.app)  # makes the defaults, which does run code
    return release


def check_records(seed, monkeypatch):
    random = Random(seed)
    Surroundings.begin(0)
    first = release_of(random_design(random))
    node = Node(first, followers=[machine_of(first.app)])
    model = run(random, first, node, ({}, [], {}))

    design = copy.deepcopy(first.design)
    is_contradicted = edit(random, design, first, model)
    second, releases = release_of(design), [first]
    with suppress(LevelMismatch):
        machine_of(second.app).check_stored_types(node.machine.stored_types)
        assert not is_contradicted
        releases.append(second)

    Surroundings.begin(1)
    for release in releases:
        with no_code_runs():
            replayed, loaded = machine_of(release.app), restored(node.machine, release.app)
            for effect in node.log:
                apply(replayed, effect)
            back = restored(replayed, first.app)
        assert Node(release, replayed).shown() == Node(release, loaded).shown() == shown(carried(model[:2], release))
        assert Node(first, back).shown() == shown(model[:2])
        assert len({each.digest() for each in (node.machine, replayed, loaded, back)}) == 1

    later = Node(release, loaded, [replayed])
    later.time_ms = node.time_ms
    model = run(random, release, later, model)
    Surroundings.begin(2)
    assert Node(release, restored(replayed, release.app)).shown() == shown(carried(model[:2], release))


def check_ledgers(seed, monkeypatch):
    random = Random(seed)
    monkeypatch.setattr(working_state, "KEPT_ITEMS", random.choice((0, 4000)))
    world = World(random)
    leader = CheckedLeader(world.app, followers=[machine_of(world.app)])
    for _ in range(LEDGER_COMMANDS):
        world.go_on()
        program = random.getrandbits(32)
        effect = leader.run(method(leader.machine, "run").call((program,), {}))
        refusal, before = leader.copy.refusal, state_hash(leader.machine)
        world.misuse_references()
        if random.random() < 0.1:
            leader.copy.undo()
        else:
            assert (refusal and refusal.raised) == world.run_plainly(program), refusal
            leader.keep(effect)
        assert state_hash(leader.machine) == before
        if random.random() < 0.3:
            leader.apply()
            assert leader.app.look().result() == world.expected()
            if random.random() < 0.3:
                leader.machine, leader.followers[0] = leader.followers[0], leader.machine
                leader.elect()
    leader.apply()
    for machine in leader.machine, *leader.followers:
        assert Leader(world.app, restored(machine, world.app)).app.look().result() == world.expected()


def check_seeds(check, seeds, monkeypatch):
    for seed in seeds:
        try:
            check(seed, monkeypatch)
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error


@pytest.fixture(autouse=True)
def surroundings(tmp_path, monkeypatch):
    monkeypatch.setattr(Surroundings, "folder", tmp_path)
    no_checkpoints(monkeypatch)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "check", [check_containers, check_records, check_ledgers], ids=["containers", "records", "ledgers"]
)
@pytest.mark.parametrize("first", SEEDS[::50])
@pytest.mark.thorough(unless="^0-containers$")
async def test_programs_on_the_leader_agree_with_plain_python(first, check, monkeypatch):
    check_seeds(check, range(first, min(first + 50, SEEDS.stop)), monkeypatch)


def count_as_applied(self, keep=working_copy.WorkingCopy.keep):
    keep(self)
    self._unapplied.applied = self._unapplied.kept


def read_with_code(self, *arguments):
    return self.run_code(self.build(*arguments), readers.STORED)


BUGS = {
    "commands use shared containers": (check_containers, 0, working_state.WorkingState, "own", state.State.own),
    "copies are given back early": (check_containers, 10, working_copy.WorkingCopy, "keep", count_as_applied),
    "changes count as reads": (check_containers, 0, working_state.WorkingState, "_unless_same", lambda *each: each[2]),
    "snapshots see later effects": (check_containers, 0, state.State, "keep_for_views", lambda *_: None),
    "deques are not hashed": (check_containers, 5, effects, "neighbours_hash", lambda *_: 0),
    "effects run validators": (check_records, 3, readers._Record, "read", read_with_code),
    "methods get committed keys": (check_ledgers, 0, state.State, "lend_key", lambda *each: each[2]),
    "dicts keep a method's keys": (check_ledgers, 2, state.State, "take_key", lambda *each: each[2]),
    "methods get committed items": (check_ledgers, 0, state.State, "use_keys", lambda *_: False),
    "callbacks get committed values": (check_ledgers, 0, state.State, "lend_outside", lambda *each: each[2]),
    "all fields are refreshed": (check_ledgers, 0, readers._Record, "_not_derived", lambda *_: ()),
}
"""The check and a seed that find each bug, and what to replace by what."""


@pytest.mark.virtual_time
@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.thorough(keep_one_in=4)
async def test_the_programs_on_the_leader_find_a_planted_bug(bug, monkeypatch):
    check, seed, *planted = BUGS[bug]
    monkeypatch.setattr(*planted)
    with pytest.raises(AssertionError, match="seed"):
        check_seeds(check, [seed], monkeypatch)
