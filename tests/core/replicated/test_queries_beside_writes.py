"""A query in a thread reads what plain Python would, beside writes, removals, rollbacks and installed snapshots.

Only one of the two threads runs at a time, and the seed decides at which lines of raftkit they take turns.
"""

import copy
import gc
import json
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from class_forms import on_the_leader
from seeding import seeds

from core.replicated.working_copies import Leader, finished
from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.leader import effects
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running import frozen, state
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking import containers, deques, shared_view
from raftkit_core.testing.conformance.machine_case import chunks_of, meta_at, stream

KEYS = 6
TRACED = {module.__file__ for module in (containers, deques, effects, frozen, shared_view)}
WORK = {}


@dataclass
class Row:
    tags: list[int]


@dataclass(frozen=True)
class Seat:
    number: int


class Store(Replicated, run_on="all"):
    amounts: dict[int, int]
    rows: dict[int, Row]
    seats: dict[Seat, int]
    counts: Counter[str]
    recent: OrderedDict[int, int]
    groups: defaultdict[int, set[int]]
    queues: dict[int, deque[Row]]
    tree: dict[int, dict[int, dict[int, int]]]

    @command
    def change(self) -> None:
        WORK["change"](self)

    @query
    def look(self, name: str) -> Any:
        return WORK[name](self)

    @query
    def encoded(self, name: str) -> Any:
        return msgspec.to_builtins(WORK[name](self), order=None)


LeaderStore = on_the_leader(Store)
NAMES = list(Store.__raftkit__.attributes)


@pytest.fixture(autouse=True)
def _without_an_event_loop(monkeypatch):
    async def checkpoint(*_):
        pass

    monkeypatch.setattr("raftkit_core.util.checkpoint.asyncio", SimpleNamespace(get_running_loop=object))
    monkeypatch.setattr("raftkit_core.util.checkpoint._scheduler_of", lambda _: SimpleNamespace(take=checkpoint))


def call(kind, name, *arguments):
    return kind.__raftkit__.methods[name].call(arguments, {})


def key_for(name, dice):
    return {"seats": Seat, "counts": str}.get(name, int)(dice.randrange(KEYS))


def change(seed, app, count=3):
    dice = Random(seed)
    for _ in range(count):
        name = dice.choice(NAMES)
        table = getattr(app, name)
        key = key_for(name, dice)
        number = dice.randrange(100)
        if dice.random() < 0.02:
            setattr(app, name, copy.deepcopy(table))
        elif dice.random() < 0.2:
            table.pop(key, None)
        elif name == "rows":
            table.setdefault(key, Row([])).tags.append(number)
        elif name == "groups":
            table[key] ^= {number % KEYS}
        elif name == "queues":
            table.setdefault(key, deque(maxlen=3)).append(Row([number]))
        elif name == "tree":
            leaves = table.setdefault(key % 2, {}).setdefault(number % 2, {})
            leaves.pop(dice.randrange(2 * KEYS), None)
            leaves[key] = number
        else:
            table[key] = number


def fail(seed, app):
    for group in filter(None, islice(app.groups.values(), 1)):
        group.pop()
    change(seed, app, 12)
    raise ValueError


def scribble(app):
    """A query may change its copies of records."""
    for row in [*app.rows.values(), *(row for rows in app.queues.values() for row in rows)]:
        row.tags.append(-1)


def shown(value):
    if isinstance(value, dict):
        return [(key, shown(each)) for key, each in value.items()]
    if isinstance(value, list | tuple | deque):
        return [shown(each) for each in value]
    return sorted(value) if isinstance(value, set) else repr(value)


def in_another_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


USES = [
    lambda table, key, _: table.get(key),
    lambda table, key, _: key in table and table[key],
    lambda table, key, _: (len(table), issubclass(type(table), dict)),
    lambda table, key, _: table,
    lambda table, key, _: list(reversed(table)),
    lambda table, key, _: list(islice(table.values(), 2)),
    lambda table, key, _: {**table},
    lambda table, key, _: copy.deepcopy(table),
    lambda table, key, _: isinstance(table, OrderedDict) or table.values().mapping.get(key),
    lambda table, key, _: in_another_thread(dict, table),
    lambda table, key, plain: (table == plain, table != plain),
]
TREE_USES = [repr, json.dumps, lambda tree: json.dumps(json.loads(msgspec.json.encode(tree)), sort_keys=True)]


def read(seed, plain, app):
    dice = Random(seed)
    found = [in_another_thread(dict, app.queues)] if dice.random() < 0.3 else []
    for _ in range(12):
        name = dice.choice(NAMES)
        use = dice.choice(USES[:8] if name == "recent" else USES)
        found.append(use(getattr(app, name), key_for(name, dice), getattr(plain, name)))
        if dice.random() < 0.1:
            found.append(dice.choice(TREE_USES)(app.tree))
    return [repr(shown(found)), app.tree]


class Turns:
    """Runs two functions in two threads, one at a time."""

    def __init__(self, dice):
        self._dice = dice
        self._chances = dice.choice((0.005, 0.03, 0.1)), dice.choice((0.003, 0.02))
        self._may_run = threading.Semaphore(1), threading.Semaphore(0)
        self._has_ended = False

    def run(self, *functions):
        gc.disable()  # a finalizer would draw from the dice
        try:
            with ThreadPoolExecutor(2) as pool:
                return list(pool.map(self._play, (0, 1), functions))
        finally:
            gc.enable()

    def _play(self, own, function):
        def on_line(frame, event, argument):
            if event == "line" and not self._has_ended and self._dice.random() < self._chances[own]:
                self._may_run[1 - own].release()
                assert self._may_run[own].acquire(timeout=60)
            return on_line

        def on_call(frame, event, argument):
            is_left_out = frame.f_code.co_name in ("_clone_table", "_with_native_iteration")  # a lock, and a cache
            return on_line if frame.f_code.co_filename in TRACED and not is_left_out else None

        assert self._may_run[own].acquire(timeout=60)
        sys.settrace(on_call)
        try:
            return function()
        finally:
            sys.settrace(None)
            self._has_ended = True
            self._may_run[1 - own].release()


class Node:
    """A machine, and the same state in plain Python."""

    def __init__(self, kind):
        self.kind = kind
        self.leader = Leader(kind) if kind is LeaderStore else None
        self.machine = self.leader.machine if self.leader else machine_type(kind)()
        self.machine.monitor.now = float
        special = {"counts": Counter(), "recent": OrderedDict(), "groups": defaultdict(set)}
        self.plain = SimpleNamespace(**{name: special.get(name, {}) for name in NAMES})

    def write(self, work):
        WORK["change"] = work
        (self.leader.write if self.leader else self.machine.apply)(call(self.kind, "change"))
        work(self.plain)

    def go_on(self, dice):
        for action in dice.choices(("write", "fail", "query", "install"), (24, 6, 3, 1), k=10):
            if action == "write":
                self.write(partial(change, dice.random()))
            elif action == "fail":
                with suppress(CommandRejected):
                    self.write(partial(fail, dice.random()))
            elif action == "query":
                self.machine.query(call(self.kind, "look", "scribble"))
            else:
                finished(self.machine.restore(meta_at(1), stream(finished(chunks_of(self.machine)))))
                if self.leader:
                    self.leader.elect()

    def freeze(self, work, method="look"):
        WORK["read"] = work
        prepared = PreparedQuery(self.machine, call(self.kind, method, "read"))
        if method == "look":  # the search for encoders would follow WORK into these tests, and copy everything
            vars(prepared.method)["encodes_directly"] = False
        return frozen.FrozenRun(self.machine, prepared, may_read_time=True)


def compare(seed, monkeypatch):
    """Yield what queries have read, together with what they should have."""
    dice = Random(seed)
    monkeypatch.setitem(WORK, "scribble", scribble)
    monkeypatch.setattr(state, "EAGER_REORDER_KEYS", dice.choice((0, 0, 1000)))
    monkeypatch.setattr(shared_view, "CLONED_ITEMS", dice.choice((0, 64)))
    monkeypatch.setattr(shared_view, "STEP_ITEMS", dice.choice((2, 4096)))
    node = Node(LeaderStore if seed % 2 else Store)
    node.write(partial(change, seed, count=80))
    for _ in range(6):
        plain = copy.deepcopy(node.plain)
        work = partial(read, dice.random(), plain)
        found, _ = Turns(Random(dice.random())).run(node.freeze(work).run, partial(node.go_on, dice))
        yield repr(found), repr(work(plain))
        assert not node.machine._state.views


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(8))
@pytest.mark.thorough(keep_one_in=2)
def test_a_query_reads_the_state_of_its_first_moment(seed, monkeypatch):
    for found, expected in compare(seed, monkeypatch):
        assert found == expected


@pytest.mark.parametrize("seed", seeds(6))
def test_a_query_sees_nothing_of_an_update_in_batches(seed, monkeypatch):
    monkeypatch.setattr(containers, "CALL_STEP_ITEMS", 4)
    node = Node(Store)
    node.write(lambda app: app.amounts.update(dict.fromkeys(range(10), 1)))
    run = node.freeze(lambda app: [f"{key}={amount}" for key, amount in app.amounts.items()])
    update = partial(node.write, lambda app: app.amounts.update(dict.fromkeys(range(5, 20), 2)))
    found, _ = Turns(Random(seed)).run(run.run, update)
    assert found == [f"{key}=1" for key in range(10)]


def test_an_encoder_that_lets_writes_in_meets_no_live_container(monkeypatch):
    node = Node(LeaderStore)
    node.write(lambda app: app.groups[0].add(1))

    def iterate_after_a_write(items, iterate=containers.StateSet.__iter__):
        monkeypatch.setattr(containers.StateSet, "__iter__", iterate)
        in_another_thread(node.write, lambda app: app.groups[0].add(2))
        return iterate(items)

    monkeypatch.setattr(containers.StateSet, "__iter__", iterate_after_a_write)
    assert node.freeze(lambda app: app.groups, "encoded").run() == {0: [1]}
    assert node.plain.groups == {0: {1, 2}}


def test_only_the_containers_that_a_query_reaches_are_copied():
    node = Node(LeaderStore)
    node.write(lambda app: app.groups.update({key: {key} for key in range(100)}))

    def work(app):
        in_another_thread(node.write, lambda app: app.amounts.update({1: 1}))
        assert app.groups[7] == {7}
        return [each.path for each in app._raftkit._source._copies.values()]

    assert node.freeze(work).run() == [(), ("groups",), ("groups", 7)]


def test_a_scan_of_small_dicts_takes_back_a_change_that_the_writer_has_not_detached(monkeypatch):
    monkeypatch.setattr(shared_view, "REHASHED_ITEMS", 10)
    node = Node(LeaderStore)
    node.write(lambda app: app.tree.update({0: {key: {1: key} for key in range(100)}}))

    def work(app):
        tree = app.tree
        in_another_thread(node.write, lambda app: app.tree[0][50].update({1: -1}))
        return list(tree[0].values())

    assert node.freeze(work).run() == [{1: key} for key in range(100)]


def test_the_small_dicts_of_a_scan_behave_as_in_plain_python_and_refuse_changes():
    node = Node(LeaderStore)
    node.write(lambda app: app.tree.update({0: {0: {2: 3, 1: 4}}}))

    def use(app):
        (leaf,) = app.tree[0].values()
        found = [each(leaf, 1, {1: 4, 2: 3}) for each in USES]
        return repr([found, leaf | {0: 0}, leaf.copy(), type(leaf)(leaf), leaf is app.tree[0][0]])

    assert node.freeze(use).run() == use(node.plain)
    refusal = node.freeze(lambda app: [leaf.clear() for leaf in app.tree[0].values()]).run()
    assert "the state changes in a command only" in str(refusal)


def ignore(*_, **__):
    pass


def keep_only(is_kept, keep=shared_view.SharedView.keep):
    return lambda view, live, keys=None: is_kept(live, keys) and keep(view, live, keys)


def leave_new_keys(own, former, undo=shared_view._undo_assignments):
    undo(own, former._replace(length=len(own)))


BUGS = {
    "assignments are not saved": (shared_view.SharedView, "keep", keep_only(lambda _, keys: keys is None)),
    "removals are not saved": (
        shared_view.SharedView,
        "keep",
        keep_only(lambda live, keys: keys or not isinstance(live, dict)),
    ),
    "sets are not saved": (shared_view.SharedView, "keep", keep_only(lambda live, _: not isinstance(live, set))),
    "a scan's loans are not saved": (shared_view.SharedView, "keep", keep_only(lambda _, keys: type(keys) is not list)),
    "new keys stay": (shared_view, "_undo_assignments", leave_new_keys),
    "nothing is detached": (shared_view.SharedView, "_detach", ignore),
    "a lost order stays lost": (containers.StateDict, "restore_later", ignore),
    "another thread gets live containers": (frozen._FrozenState, "lend_outside", state.State.lend_outside),
    "repr and == read live containers": (frozen._FrozenState, "own_values", ignore),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.thorough(keep_one_in=5)
def test_a_planted_bug_is_found(bug, monkeypatch):
    monkeypatch.setattr(*BUGS[bug])
    answers = (pair for seed in range(300) for pair in compare(seed, monkeypatch))
    assert any(found != expected and found.startswith("[") for found, expected in answers)  # a crash does not count
