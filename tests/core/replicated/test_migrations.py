"""``@migration`` runs once and in order, after a trial, and nobody sees half-migrated data."""

import asyncio
import logging
import shutil
from contextlib import aclosing
from dataclasses import dataclass, field

import msgspec
import pytest
from click.testing import CliRunner
from in_folders import FAST, InFolders

from core.replicated.deploying import forecast, roll
from raftkit_cli.main import cli
from raftkit_core import Node, Part, Replicated, command, index, migration, open_raft, query
from raftkit_core.errors import CommandRejected, Compacted, ConfigError, LevelMismatch, Overloaded
from raftkit_core.offline.deploy import check_deploy
from raftkit_core.offline.reading import read_backup
from raftkit_core.replicated.leader import trial
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running import migration_pages
from raftkit_core.replicated.running.migration_pages import PageSize
from raftkit_core.services.classes import migrations
from raftkit_core.testing import Simulation, check_upgrade, rehearse
from raftkit_core.testing.cluster import memory_cluster


class Euros(Replicated, name="shop/1"):
    euros: dict[int, int]

    @command
    def put(self, count: int, price: int = 1) -> None:
        self.euros.update(dict.fromkeys(range(count), price))

    @query
    def total(self) -> int:
        return 100 * sum(self.euros.values())


class Cents(Euros):
    cents: dict[int, int]

    @migration(1, each="euros")
    def move(self, item: int) -> None:
        if self.euros[item] < 0:
            raise ValueError("a negative price")
        self.cents[item] = self.euros.pop(item) * 10

    @migration(2, each="cents")
    def scale(self, item: int) -> None:
        self.cents[item] *= 10

    @query
    def total(self) -> int:
        return sum(self.cents.values())


def test_check_upgrade_runs_the_new_migrations():
    assert check_upgrade(Euros, Cents, lambda shop: shop.put(5)).total().result() == 500
    with pytest.raises(AssertionError, match=r"migration 1, move\(\).* a negative price"):
        check_upgrade(Euros, Cents, lambda shop: shop.put(5, -1))


def test_check_upgrade_tells_who_breaks_the_plain_rule():
    class Renumbered(Euros):
        cents: dict[int, int]

        @migration(1, each="cents")
        def scale(self, item: int) -> None: ...

    with pytest.raises(AssertionError, match=r"has the migration 1, move\(\), which this code lacks"):
        check_upgrade(Cents, Renumbered, lambda shop: None)


def test_the_migrations_of_a_part_come_first_and_true_repeats_one():
    class Log(Part):
        lines: list[str]

        @migration(1)
        def begin(self) -> bool:
            self.lines.append("part")
            return len(self.lines) < 2

    class App(Euros):
        log: Log

        @migration(1)
        def begin(self) -> None:
            self.log.lines.append("holder")

        @query
        def lines(self) -> list[str]:
            return self.log.lines

    assert rehearse(App).lines().result() == ["part", "part", "holder"]


def test_a_count_as_the_result_does_not_end_a_migration_halfway():
    class Batched(Euros):
        @migration(1)
        def drop(self) -> int:
            if self.euros:
                self.euros.popitem()
            return len(self.euros)

    with pytest.raises(AssertionError, match=r"drop\(\) must return True to be called again"):
        check_upgrade(Euros, Batched, lambda shop: shop.put(5))


def test_an_index_judges_only_the_result():
    class Unique(Euros):
        euros: dict[int, int] = {}  # noqa: RUF012
        by_price = index(euros, lambda price: price, unique=True)

        @migration(1, each="euros")
        def flatten(self, item: int) -> None:
            self.euros[item] = 7

    def fill(shop):
        shop.put(2, 1)
        shop.put(1, 2)

    with pytest.raises(AssertionError, match="by_price would get duplicates"):
        check_upgrade(Euros, Unique, fill)


@pytest.mark.parametrize(
    ("number", "each", "options", "error"),
    [
        (2, None, {}, "not numbered"),
        (1, "nothing", {}, "each='nothing'"),
        (1, None, {"run_on": "all"}, "on the leader"),
    ],
)
def test_a_wrong_declaration_is_refused(number, each, options, error):
    with pytest.raises(ConfigError, match=error):

        class Wrong(Euros, **options):
            @migration(number, each=each)
            def change(self) -> None: ...


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_after_a_failed_trial_the_earlier_release_starts_again(caplog):
    async with Simulation(0, 3, machine=Euros) as cluster:
        await Euros(cluster).put(5, -1)
        for release in Cents, Euros:
            for node in cluster.ids:
                await cluster.restart(node, machine=release)
            await cluster.run_for(10)
            if release is Cents:
                with pytest.raises(Overloaded, match=r"migration 1, move\(\),.* has failed") as refused:
                    await Cents(cluster.raft(await cluster.leader())).total()
                assert "negative" in caplog.text
                assert "negative" not in str(refused.value)
        assert await Euros(cluster).total() == -500


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("call", [lambda shop: shop.total(), lambda shop: shop.put(0)], ids=["query", "command"])
@pytest.mark.thorough(unless="query")
async def test_a_call_waits_for_a_long_migration_until_its_own_timeout(monkeypatch, call):
    monkeypatch.setattr(migration_pages, "PAGE_KEYS", 1)
    monkeypatch.setattr(trial, "checkpoint", lambda: asyncio.sleep(0.5))
    async with Simulation(0, 1, machine=Euros) as cluster:
        await Euros(cluster).put(20)
        await cluster.restart("n1", machine=Cents)
        began, raft = asyncio.get_running_loop().time(), cluster.raft(await cluster.leader())
        with pytest.raises(Overloaded, match="is pending"):
            await call(Cents(raft, timeout=2))
        await call(Cents(raft, timeout=600))
        assert asyncio.get_running_loop().time() - began > 2 + migrations.WAIT_SECONDS
        assert await Cents(raft).total() == 2000


@pytest.mark.slow
async def test_backups_and_the_change_feed_never_show_an_earlier_form(tmp_path, caplog):
    caplog.set_level(logging.INFO, "raftkit")
    async with InFolders(tmp_path, 1, settings=FAST, state_machine=Euros) as cluster:
        await cluster.start_all()
        raft = await cluster.initialize()
        await Euros(raft).put(2500)
        await raft.admin.backup(whole := tmp_path / "whole")
        await Euros(raft).put(1, -1)
        await raft.admin.backup(unfit := tmp_path / "unfit")
        await Euros(raft).put(1)
        async with aclosing(raft.changes(Euros, follow=False)) as changes:
            cursor = [each async for each in changes][-1].cursor
        await cluster.stop("n1")
        cluster.options["state_machine"] = Cents
        raft = await cluster.start("n1")
        assert await Cents(raft, timeout=60).total() == 250_000
        assert "migration 2, scale(), is tried on a copy" in caplog.text
        with pytest.raises(Compacted, match="a migration lies between"):
            await anext(raft.changes(Cents, after=cursor))
    with pytest.raises(LevelMismatch, match="is pending"):
        await read_backup(whole, Cents)
    for backup, verdict in (whole, "one_way"), (unfit, "refused"):
        machine = machine_type(Cents)()
        found = await check_deploy(backup, machine, machine.declared_values())
        assert found.verdict == verdict
        assert "only adds the types" not in found.way
    assert "for the key 0: ValueError: a negative price" in found.reason


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_rewind_to_any_moment_of_a_migration_ends_in_the_same_state(tmp_path, monkeypatch):
    async def raftkit(*words):
        words = "--yes", *map(str, words), "--state-machine", f"import:{__name__}:Cents"
        done = await asyncio.to_thread(CliRunner().invoke, cli, words)
        assert done.exit_code == 0, done.stderr

    monkeypatch.setattr(migration_pages, "PAGE_KEYS", 2)
    async with InFolders(tmp_path, 1, settings=FAST | {"history_bytes": 2**20}, state_machine=Euros) as cluster:
        await cluster.start_all()
        raft = await cluster.initialize()
        await Euros(raft).put(5)
        first = raft.metrics().value.last_applied.index
        await cluster.stop("n1")
        cluster.options["state_machine"] = Cents
        raft = await cluster.start("n1")
        await Cents(raft, timeout=60).total()
        last = raft.metrics().value.last_applied.index
    assert last - first > 6
    backup = tmp_path / "n1.backup"
    await raftkit("storage", "backup", backup, "--id", "n1", "--data-dir", tmp_path / "n1")
    for until in range(first, last + 1):
        await raftkit("snapshot", "rewind", backup, rewound := tmp_path / f"{until}.snapshot", "--until", until)
        async with memory_cluster(1, machine=Cents) as restored:
            leader = await restored.leader()
            await leader.admin.restore(rewound, into=leader.cluster_id)
            assert await Cents(leader, timeout=60).total() == 500


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_lone_node_names_its_crash_as_the_cause_of_a_refused_edit(tmp_path):
    class Dropped(Replicated, name="shop/1"):
        @command
        def put(self) -> None: ...

    def opened(kind, folder):
        members = {"n1": Node("memory:alone/n1")}
        return open_raft("n1", network="memory:alone", state_machine=kind, data_dir=folder, initial_cluster=members)

    async with opened(Euros, tmp_path / "running") as raft:
        await Euros(raft, timeout=60).put(0)
        await raft.admin.backup(tmp_path / "backup")
        await asyncio.to_thread(shutil.copytree, tmp_path / "running", tmp_path / "crashed")
    with pytest.raises(LevelMismatch, match="was killed or has crashed") as refused:
        await opened(Dropped, tmp_path / "crashed")
    assert refused.value.hint.startswith("install a release that keeps the earlier types")


@pytest.mark.virtual_time
@pytest.mark.parametrize("removed", [0, 1, 3])
@pytest.mark.slow
async def test_each_key_is_migrated_once_across_fetches_and_undone_pages(monkeypatch, removed):
    class Sparse(Euros):
        seen: list[int]

        @migration(1, each="euros")
        def visit(self, item: int) -> None:
            self.seen.append(item)
            if removed and item % removed == 0:
                del self.euros[item]
            if len(calls := calls_of.setdefault(item, [])) % 2 == 0 and item % 7 == 6:
                calls.append(None)
                raise ValueError("every other try fails")
            calls.append(None)

        @query
        def visited(self) -> list[int]:
            return self.seen

    calls_of = {}
    monkeypatch.setattr(migration_pages, "PAGE_KEYS", 4)
    monkeypatch.setattr(migration_pages, "PAGES_AHEAD", 3)
    async with Simulation(0, 1, machine=Euros) as cluster:
        await Euros(cluster).put(40)
        await cluster.restart("n1", machine=Sparse)
        assert await Sparse(cluster.raft(await cluster.leader()), timeout=600).visited() == list(range(40))


@dataclass(unsafe_hash=True)
class Key:
    number: int
    note: str = field(default="", compare=False)


def test_a_page_gets_its_own_copies_of_keys_that_can_change():
    class Earlier(Replicated, name="keys/1"):
        table: dict[Key, int]

        @command
        def fill(self) -> None:
            self.table.update({Key(number): 0 for number in range(6)})

    class Later(Earlier):
        @migration(1, each="table")
        def annotate(self, key: Key) -> None:
            if key.number == 5:  # on a later page
                key.note = "this change would be lost"

    with pytest.raises(AssertionError, match=r"annotate\(\),.* has failed"):
        check_upgrade(Earlier, Later, lambda old: old.fill())


@dataclass
class Price:
    amount: int


def test_a_migration_may_change_records_that_msgspec_has_handed_out():
    class Earlier(Replicated, name="prices/1"):
        prices: dict[str, Price]

        @command
        def fill(self) -> None:
            self.prices["bolt"] = Price(3)

    class Later(Earlier):
        @migration(1)
        def to_cents(self) -> None:
            msgspec.convert(self.prices, dict[str, Price])["bolt"].amount = 300

    assert machine_type(Later).schema.commands["_migrate_1_to_cents"].reads_directly


# --- failures ---------------------------------------------------------------------------------------------------------


class Notes(Replicated, name="notes/1"):
    notes: dict[str, str]

    @command
    def fill(self, count: int, text: str = "1") -> None:
        self.notes.update({f"user {len(self.notes) + number}": text for number in range(count)})

    @query
    def size(self) -> int:
        return len(self.notes)


class Numbers(Notes):
    @migration(1, each="notes")
    def normalise(self, user: str) -> None:
        if self.notes[user].startswith("refused"):
            raise CommandRejected(self.notes[user])
        self.notes[user] = str(float(self.notes[user]))


def with_one_bad_note(notes):
    notes.fill(5)
    notes.fill(1, "account 5550123")
    notes.fill(5)


def test_check_upgrade_names_the_key_of_a_failure():
    with pytest.raises(AssertionError, match="at position 5 has failed for the key 'user 5': ValueError"):
        check_upgrade(Notes, Numbers, with_one_bad_note)


@pytest.mark.virtual_time
@pytest.mark.parametrize("text", ["account 5550123", pytest.param("refused 5550123", marks=pytest.mark.slow)])
async def test_only_the_leaders_log_has_the_key_and_the_value_of_a_failure(text, caplog):
    async with Simulation(0, 3, machine=Notes) as cluster:
        for count, each in (200, "1"), (1, text), (99, "1"):
            await Notes(cluster).fill(count, each)
        for node in cluster.ids:
            await cluster.restart(node, machine=Numbers)
        await cluster.run_for(6)
        shown = [(await cluster.raft("n1").admin.health()).message]
        for node in cluster.ids:
            with pytest.raises(Overloaded) as refused:
                await Numbers(cluster.raft(node)).size()
            shown += [str(refused.value), repr(await cluster.raft(node).status())]
    assert [each for each in shown if "has failed" not in each or "5550123" in each or "user 200" in each] == []
    assert "has failed for the key 'user 200'" in caplog.text
    assert "5550123" in caplog.text


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_check_deploy_has_the_leaders_limit_on_size(tmp_path):
    class Padded(Notes):
        @migration(1)
        def pad(self) -> None:
            for user in self.notes:
                self.notes[user] = "x" * 2**20

    class PaddedInPages(Notes):
        @migration(1, each="notes")
        def pad(self, user: str) -> None:
            self.notes[user] = "x" * 2**20

    async with memory_cluster(1, machine=Notes) as cluster:
        raft = await cluster.leader()
        await Notes(raft).fill(20)
        refused = await forecast(raft, Padded, tmp_path)
        assert (refused.verdict, refused.reason.endswith("so give it each=")) == ("refused", True)
        assert (await forecast(raft, PaddedInPages, tmp_path)).verdict == "one_way"


# --- pages and timers -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("link_seconds", "key_seconds", "keys"), [(0, 0, 1000), (0.4, 0.000_01, 1000), (0, 0.002, 250), (0.3, 0.002, 250)]
)
def test_pages_grow_while_their_keys_are_quick(link_seconds, key_seconds, keys):
    size = PageSize(machine_type(Numbers).schema.migrations["_migrate_1_normalise"], command_seconds=1.0)
    assert size.keys == 125
    for _ in range(10):
        size.note_success(link_seconds + size.keys * key_seconds)
    assert size.keys == keys


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_timers_fire_under_the_leader_of_a_migration_after_a_restore_of_an_earlier_backup(tmp_path):
    class Bell(Notes):
        @command
        def plan(self, seconds: float) -> None:
            self.after(seconds=seconds).fill(1)

    class Migrated(Bell):
        @migration(1)
        def nothing(self) -> None: ...

    async with memory_cluster(3, machine=Bell) as cluster:
        await Bell(await cluster.leader()).plan(10**6)  # so that the cluster time goes on
        await (await cluster.leader()).admin.backup(tmp_path / "before")
        await asyncio.sleep(60)
        await roll(cluster, Migrated)
        first = await cluster.leader()
        await Migrated(first, timeout=30).size()
        second = next(each for each in cluster.rafts.values() if each is not first)
        await first.admin.transfer_leader(second.id)
        await second.admin.restore(tmp_path / "before")
        await Migrated(second, timeout=30).size()
        await second.admin.transfer_leader(first.id)
        await Migrated(first).plan(0.1)
        assert await Migrated(first).size().until(timeout=5) == 1
