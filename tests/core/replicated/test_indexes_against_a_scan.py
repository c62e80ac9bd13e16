"""Indexes equal a scan of their dicts, whatever has happened. Each seed runs on bare machines, where the test chooses
every interleaving, on a simulated cluster, and in a rehearsal. Some members always lack the indexes."""

import asyncio
import inspect
import textwrap
from contextlib import aclosing, suppress
from random import Random

import msgspec
import pytest
from seeding import seeds

from core.replicated.deploying import save, snapshot
from core.replicated.random_indexes import KEYS, SPECS, Indexed, Lacking, Report, compare, expect, new_record
from core.replicated.working_copies import Leader, machine_of, no_checkpoints, restored
from raftkit_core import NotUnique, read_backup
from raftkit_core.errors import CommandRejected, RaftError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.indexes import Rows
from raftkit_core.replicated.indexing import content, upkeep
from raftkit_core.replicated.indexing.drafts import Draft
from raftkit_core.replicated.indexing.reading import IndexReader
from raftkit_core.replicated.leader import index_edits
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.replicated.running import frozen
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking.interrupter import Interrupter
from raftkit_core.replicated.tracking.shared_view import SharedView
from raftkit_core.state_machine.effects import INTERRUPTED_EFFECT
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.data import CorrectState
from raftkit_core.util import ordered_keys

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

REFUSALS = NotUnique, TypeError, LookupError


class Countdown(Interrupter):
    def __init__(self, checks):
        super().__init__(float)
        self._checks = checks

    def check(self):
        self._checks -= 1
        self.is_over = self._checks < 0
        super().check()


def call(machine, name, *arguments):
    return machine.schema.methods[name].call_type(*arguments)


def some_work(dice):
    return dice.getrandbits(30), dice.choice((1, 1, 2, 6)), dice.random() < 0.15


def numbers_in(machine):
    return {each.name: (each.entries, each.duplicates, each.left_out) for each in machine._state.indexes.stats()}


def expect_verdict(raised):
    expect(raised in (Report.new_faults or [None]), True, f"{raised} for {Report.new_faults}")


class Machines:
    def __init__(self, dice):
        self.dice = dice
        self.all = [machine_of(kind) for kind in (Indexed, Indexed, Lacking)]
        self.elect(self.all[2])

    def elect(self, machine):
        self.leader = Leader(machine.schema.owner, machine, [each for each in self.all if each is not machine])

    def write(self):
        self.leader.keep(self.leader.run(call(self.leader.machine, "work", *some_work(self.dice))))
        if (refusal := self.leader.copy.refusal) and not isinstance(refusal, NotUnique):
            expect("on purpose" in refusal.message or "does not fit the index" in refusal.message, True, refusal)
        self.leader.apply(left=self.dice.choice((0, 0, 4)))

    def write_with_verdict(self):
        self.leader.keep(self.leader.run(call(self.leader.machine, "judged_work", *some_work(self.dice)[:2])))
        expect_verdict(self.leader.copy.refusal and self.leader.copy.refusal.raised)

    def interrupt(self):
        """Undo a command in its middle or at its end, and begin it again."""
        copy = self.leader.copy
        work = call(self.leader.machine, "work", *some_work(self.dice))
        effect = copy.run(work, 1, 1, Countdown(self.dice.randrange(self.dice.choice((10, 200)))))
        copy.undo()
        copy.restore_order()
        if effect == INTERRUPTED_EFFECT:
            self.leader.keep(self.leader.run(work))

    def fail_over(self):
        """The effects that are not applied yet are lost."""
        if self.dice.random() < 0.5:
            at = self.dice.randrange(2)
            self.all[at] = restored(self.dice.choice(self.all), Indexed)
        self.elect(self.dice.choice(self.all))

    def query(self):
        machine = self.dice.choice(self.all[:2])
        expect(numbers_in(machine), machine.answer(call(machine, "check", self.dice.getrandbits(30))), "the numbers")

    def query_beside_writes(self):
        def meanwhile():
            if self.dice.random() < 0.08:
                Report.meanwhile = None
                self.write()
                machine.answer(call(machine, "scribble"))
                Report.meanwhile = meanwhile

        machine = self.dice.choice(self.all[:2])
        numbers = numbers_in(machine)
        query = PreparedQuery(machine, call(machine, "check", self.dice.getrandbits(30)))
        run = frozen.FrozenRun(machine, query, may_read_time=True)
        self.write()
        Report.meanwhile = meanwhile
        expect(run.run(), numbers, "a long query")
        Report.meanwhile = None


def on_machines(dice, monkeypatch):
    with monkeypatch.context() as patch:
        no_checkpoints(patch)
        machines = Machines(dice)
        for _ in range(15):
            machines.write()
        steps = [machines.write] * 7 + [machines.write_with_verdict] * 4 + [machines.interrupt] * 2
        steps += [machines.fail_over, machines.fail_over, machines.query, machines.query_beside_writes]
        for step in dice.sample(steps * 3, len(steps) * 3):
            step()


def in_a_rehearsal(dice):
    app = rehearse(Indexed)
    for _ in range(3):
        with suppress(*REFUSALS):
            app.work(*some_work(dice)).result()
        try:
            app.judged_work(dice.getrandbits(30), 4).result()
            expect_verdict(None)
        except (NotUnique, TypeError) as error:
            expect_verdict(getattr(error, "raised", "TypeError"))
    app.check(dice.getrandbits(30)).result()


async def correct(raft, dice):
    name = dice.choice(["posts", "counts"])
    path = [name, str(dice.choice(KEYS[name]))]
    old = await NodeAccess(raft).data.get(path, 5)
    text = None if old.json and dice.random() < 0.3 else msgspec.json.encode(new_record(name, dice)).decode()
    try:
        await raft.call(CorrectState(path, text, old.check))
    except CommandRejected as refusal:
        expect("index" in refusal.message, True, refusal)


async def on_a_cluster(dice, folder):
    async def write(raft):
        with suppress(*REFUSALS, RaftError):
            await Lacking(raft).work(*some_work(dice))

    async with memory_cluster(3, machine=Lacking, seed=dice.getrandbits(30)) as cluster:
        for turn in range(3):
            leader = await cluster.leader()
            writes = asyncio.gather(*(write(dice.choice(list(cluster.rafts.values()))) for _ in range(6)))
            if dice.random() < 0.5:
                await snapshot(leader)
            for _ in range(dice.randrange(20)):
                await asyncio.sleep(0)
            await cluster.kill(leader.id)
            await writes
            raft = await cluster.start(leader.id, machine=Indexed)
            leader = await cluster.leader()
            async with aclosing(Indexed(raft).ranking().watch()) as rankings, asyncio.timeout(60):
                ranking = await anext(rankings)
                await asyncio.gather(*(write(leader) for _ in range(3)))
                await correct(leader, dice)
                while ranking != await Lacking(leader).scanned_ranking():
                    ranking = await anext(rankings)
            expect(await Indexed(raft).check(turn), numbers_in(raft.machine), "the numbers")
        assert not any(each.fatal for each in cluster.rafts.values())
        compare(await read_backup(await save(leader, folder / "saved"), Indexed), dice, list(SPECS))


def prepared_dice(seed, monkeypatch):
    """Most seeds have tiny steps and lists, so that a few records take the ways of many."""
    dice = Random(seed)
    monkeypatch.setattr(Report, "differences", [])
    monkeypatch.setattr(Report, "meanwhile", None)
    monkeypatch.setattr(ordered_keys, "_SPLIT_COUNT", dice.choice((2, 6, 2048)))
    monkeypatch.setattr(upkeep, "INDEX_STEP_ITEMS", dice.choice((1, 3, 256)))
    monkeypatch.setattr(upkeep, "MOVES_AT_ONCE", dice.choice((0, 5, 8192)))
    monkeypatch.setattr(content, "SORTED_AT_ONCE", dice.choice((2, 5, 8192)))
    monkeypatch.setattr(frozen, "LOOKED_UP_SHARE", dice.choice((0.3, 100, 100)))
    return dice


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.thorough
async def test_indexes_equal_a_scan(seed, monkeypatch, tmp_path):
    dice = prepared_dice(seed, monkeypatch)
    on_machines(dice, monkeypatch)
    in_a_rehearsal(dice)
    await on_a_cluster(dice, tmp_path)
    assert Report.differences == []


PLANTED = {
    "a draft outlives its command": (upkeep.Indexes.begin_call, "self._drafts.clear()", "pass"),
    "a draft changes the kept index": (Draft._move, "self.entries.fork()", "self.entries"),
    "a draft misses a second change": (Draft._look_at, "values == self._values.get(key)", "key in self._values"),
    "a draft misses an assigned dict": (upkeep.Indexes.draft, "None if is_assigned else", ""),
    "a loop follows its own changes": (IndexReader.view, "draft.entries.fork()", "draft.entries"),
    "a fork changes shared lists": (ordered_keys.OrderedKeys.fork, "self.parts()", "self._lists.copy()"),
    "a large edit is not undone": (upkeep.Indexes._prepare_many, ".fork()", ""),
    "an assigned dict is not checked": (upkeep.Indexes._prepare_whole, "may_refuse and", "False and"),
    "a swap is refused": (upkeep._gains, "-= 1", "-= 0"),
    "old duplicates are refused": (upkeep.Indexes._prepare_whole, "if not kept.count(each)", ""),
    "duplicates are not counted down": (content.Content.change, "self.duplicates -= 1", "pass"),
    "a cleared dict keeps its entries": (index_edits._edit_of, "Edit({})", "Edit()"),
    "a short effect is missed": (LeaderMachine._applying, "in_long_form(effect, state)", "effect"),
    "a long query reads newer records": (SharedView.record_in, ".get(key, value)", ".get(None, value)"),
    "a rehearsal keeps old entries": (upkeep.Indexes.note, "edit.old[key] = old", "pass"),
    "a page repeats a record": (
        Rows.page,
        "split(index.position_in(after))[1]",
        "within(index.position_in(after), END)",
    ),
    "a page loses changed records": (IndexReader.fixed_to, "not self.may_change", "True"),
    "a draft misses a key that is back": (Draft._touched_keys, "table.written[self._written_count :]", "()"),
}


def plant(function, right, wrong, monkeypatch):
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(right) == 1
    module = compile(source.replace(right, wrong), "<planted>", "exec")
    (code,) = [each for each in module.co_consts if getattr(each, "co_name", "") == function.__name__]
    monkeypatch.setattr(function, "__code__", code)


@pytest.mark.parametrize("bug", PLANTED)
@pytest.mark.thorough(unless="^a fork changes shared lists$")
async def test_a_planted_bug_is_found(bug, monkeypatch):
    plant(*PLANTED[bug], monkeypatch)
    for seed in range(40):
        dice = prepared_dice(seed, monkeypatch)
        with suppress(Exception):  # a bug may also raise, but only a difference counts
            on_machines(dice, monkeypatch)
            in_a_rehearsal(dice)
        if Report.differences:
            return
    pytest.fail("no seed has found it")
