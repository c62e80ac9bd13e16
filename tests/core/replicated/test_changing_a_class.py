"""Edits of stored types, values that the import computes, and the recipes of the manual, on simulated nodes."""

import asyncio
import re
import runpy
import sys
from dataclasses import replace
from decimal import Decimal
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Annotated

import pydantic
import pytest

from core.replicated.deploying import forecast, recorded, roll, snapshot, starts, starts_after_full_stop
from core.replicated.random_edits import REQUIRED, Release
from raftkit_core import Replicated, command, query
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.errors import LevelMismatch, Overloaded, RaftError
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def release(kind, **fields):
    return Release(kind, "deque", {"a": (int, REQUIRED), **fields})


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (release("model"), release("model", a=(str, REQUIRED)), r"Row\.a: Expected `str`"),
        (release("struct"), release("struct", b=(str, None)), r"Row\.b does not fit its type"),
    ],
)
async def test_an_edit_that_would_leave_unreadable_records_is_refused(old, new, message):
    async with memory_cluster(1, machine=old.app) as cluster:
        await old.app(cluster.raft("n1")).add({"a": 1})
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch, match=message):
            await cluster.start("n1", machine=new.app)
        assert await old.app(await cluster.start("n1")).read() == ([{"a": 7}], {})


@pytest.mark.parametrize("kind", ["dataclass", "array struct", "model"])
@pytest.mark.thorough(unless="dataclass")
async def test_an_abandoned_addition_can_be_corrected(kind):
    old = release(kind)
    tried = replace(release(kind, b=(int, 0)), attributes={"tags": (list[int], [1])})
    corrected = replace(release(kind, b=(str, "red")), attributes={"tags": (list[int], [2])})
    async with memory_cluster(3, machine=old.app) as cluster:
        await old.app(cluster.raft("n1")).add({"a": 1})
        assert await starts(cluster, tried.app, "n3")
        await snapshot(cluster.raft("n3"))
        await roll(cluster, corrected.app)
        assert await corrected.app(cluster.raft("n3")).read() == ([{"a": 7, "b": "red"}], {"tags": [2]})


@pytest.mark.parametrize("kind", ["dataclass", "short struct"])
async def test_a_field_that_was_left_out_keeps_the_default_of_its_time(kind):
    old, added, changed = release(kind), release(kind, b=(int, 1)), release(kind, b=(int, 2))
    async with memory_cluster(1, machine=old.app) as cluster:
        await old.app(cluster.raft("n1")).add({"a": 1})
        assert await starts(cluster, added.app, "n1", crash=True)
        assert await starts(cluster, changed.app, "n1")
        assert await changed.app(cluster.raft("n1")).read() == ([{"a": 7, "b": 1}], {})


@pytest.mark.thorough
async def test_a_removed_field_does_not_return_with_its_name():
    old, without, again = release("struct", b=(int, 1)), release("struct"), release("struct", b=(int, 2))
    async with memory_cluster(3, machine=old.app) as cluster:
        await old.app(cluster.raft("n1")).add({"a": 1})
        assert await starts_after_full_stop(cluster, without.app)
        await recorded(cluster)
        await roll(cluster, again.app)
        assert await again.app(cluster.raft("n1")).read() == ([{"a": 7, "b": 2}], {})


async def test_nodes_agree_after_a_model_within_a_model_has_become_a_dataclass():
    steps = release("model"), release("dataclass"), release("dataclass", b=(int, 1))
    old, changed, grown = (replace(each, holder="model").app for each in steps)
    async with memory_cluster(3, machine=old) as cluster:
        await old(cluster.raft("n1")).add({"a": 1})
        assert await starts_after_full_stop(cluster, changed)
        await recorded(cluster)
        assert await starts(cluster, grown, "n3")
        assert len({each.machine.digest() for each in cluster.rafts.values()}) == 1


async def test_a_method_gets_plain_data_if_the_validator_of_a_value_is_gone(tmp_path):
    def prices(annotation):
        price = pydantic.create_model("Price", amount=annotation)

        class Prices(Replicated, run_on="leader"):
            last: price | None

            @command
            def put(self) -> None:
                self.last = price(amount=5)

            @query
            def shown(self) -> str:
                return repr(self.last.amount)

        return Prices

    old, new = prices(Annotated[int, pydantic.AfterValidator(lambda each: Decimal(each))]), prices(int)
    async with memory_cluster(1, machine=old) as cluster:
        await old(cluster.raft("n1")).put()
        assert (await forecast(cluster.raft("n1"), new, tmp_path)).verdict == "refused"
        assert await starts(cluster, new, "n1")
        assert await new(cluster.raft("n1")).shown() == "'5'"


# --- values that the import computes ----------------------------------------------------------------------------------

SOURCE = """
from dataclasses import dataclass
from secrets import token_hex
from uuid import UUID, uuid4
from raftkit_core import Replicated, command, query

@dataclass
class Note:
    {field}

class App(Replicated, run_on={run_on!r}):
    notes: list[Note]
    {attribute}

    @command
    def add(self) -> None:
        self.notes.append(Note())

    @command
    def settle(self) -> None:
        self.salt = self.salt

    @query
    def shown(self) -> tuple[str, list[str]]:
        return repr(self.salt), list(map(repr, self.notes))
"""
SECRET = "str = 'hush' + token_hex()"


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Import the class anew, as a process does at its start."""

    def load(field="key: int = 0", attribute="salt: int = 5", run_on="leader"):
        (tmp_path / "noting.py").write_text(SOURCE.format(field=field, attribute=attribute, run_on=run_on))
        module = module_from_spec(spec := spec_from_file_location("noting", tmp_path / "noting.py"))
        monkeypatch.setitem(sys.modules, "noting", module)
        spec.loader.exec_module(module)
        return module.App

    monkeypatch.setattr("raftkit_core.replicated.encoding.stored_form.written_in_full", set())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    return load


async def health(cluster):
    await asyncio.sleep(3)
    answers = {name: await raft.status() for name, raft in cluster.rafts.items()}
    return verdict(ClusterStatus(answers["n1"], answers, {}))


async def found(cluster, make):
    for name in ("n1", "n2", "n3"):
        await cluster.start(name, machine=make())
    await cluster.raft("n1").initialize(cluster.members(*cluster.rafts))
    return make()(await cluster.leader(), timeout=3)


@pytest.mark.parametrize(
    "lines",
    [
        {"field": "key: UUID = uuid4()"},
        {"field": f"key: {SECRET}"},
        {"attribute": "salt: UUID = uuid4()"},
        {"attribute": "salt: dict[str, set[int]] = {token_hex(): {1}}"},
    ],
    ids=str,
)
@pytest.mark.thorough(unless=r"\{'attribute': 'salt: UUID = uuid4\(\)'\}")
async def test_the_same_source_starts_on_its_own_data(imported, lines, caplog):
    async with memory_cluster(1, machine=(app := imported(**lines))) as cluster:
        for way in ("crash", "crash", "snapshot", "stop", "crash", "stop"):
            await app(raft := cluster.raft("n1")).add()
            before = await app(raft).shown()
            if way == "snapshot":
                await snapshot(raft)
            app = imported(**lines)
            assert await starts(cluster, app, "n1", crash=way != "stop")
            assert await app(cluster.raft("n1")).shown() == before
        assert (await health(cluster))[0] == "healthy"
    assert re.search(r"(\.key|salt) has changed, although the source has not", caplog.text)
    assert "hush" not in caplog.text


@pytest.mark.parametrize("field", ["key: UUID = uuid4()", f"key: {SECRET}"])
async def test_edited_source_with_another_default_is_refused_without_the_values(imported, field):
    async with memory_cluster(1, machine=(app := imported(field))) as cluster:
        await app(cluster.raft("n1")).add()
        await snapshot(cluster.raft("n1"))
        await cluster.kill("n1")
        with pytest.raises(LevelMismatch, match=r"\.key with another default than this code"):
            await cluster.start("n1", machine=imported(f"{field}  # edited"))


async def test_a_later_node_with_another_initial_value_degrades_until_a_command_assigns_one(imported, caplog):
    first = imported(attribute=f"salt: {SECRET}")
    async with memory_cluster(3, machine=first) as cluster:
        app = first(leader := await cluster.leader())
        await app.add()
        await cluster.start("n4", machine=imported(attribute=f"salt: {SECRET}"))
        await leader.add_learner("n4", cluster.members("n4")["n4"])
        state, sentence = await health(cluster)
        assert state == "degraded"
        for text in (sentence, caplog.text):
            assert re.search("of salt differs .* let a command set", text)
            assert "hush" not in text
        await app.settle()
        assert (await health(cluster))[0] == "healthy"


async def test_a_deploy_of_another_initial_value_is_named_and_healthy(imported):
    async with memory_cluster(3, machine=imported()) as cluster:
        new = imported(attribute="salt: int = 10")
        assert await starts(cluster, new, "n2")
        state, sentence = await health(cluster)
        assert (state, "of salt differs" in sentence) == ("healthy", True)
        await roll(cluster, new)
        assert "salt" not in (await health(cluster))[1]


async def test_a_refused_command_names_the_default_in_which_nodes_differ(imported):
    async with memory_cluster(0) as cluster:
        app = await found(cluster, lambda: imported("key: UUID = uuid4()"))
        with pytest.raises(Overloaded, match=r"of Note\.key differs"):
            await app.add()
        await roll(cluster, mended := imported())
        await mended(cluster.raft("n1")).add()


async def test_nodes_that_all_run_the_commands_say_why_they_refuse_each_other(imported):
    async with memory_cluster(0) as cluster:
        with pytest.raises(RaftError, match="of salt differs"):
            await found(cluster, lambda: imported(attribute=f"salt: {SECRET}", run_on="all"))


async def test_the_line_to_put_back_hides_a_secret(imported):
    async with memory_cluster(1, machine=(app := imported("key: tuple[str, ...] = ('', 'hush')"))) as cluster:
        await app(cluster.raft("n1")).add()
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch) as caught:
            await cluster.start("n1", machine=imported())
        assert "`key: tuple[str, ...] = ('', '…')`" in caught.value.hint


# --- check deploy, and the recipes ------------------------------------------------------------------------------------


class Tally(Replicated, run_on="all"):
    count: int
    price: Decimal = Decimal("2.50")  # only the detailed schema shows such a default

    @command
    def add(self) -> None:
        self.count += 1


@pytest.mark.parametrize(
    ("added", "options", "expected"),
    [
        ({}, {}, "reversible"),
        ({"more": int}, {}, "refused"),
        ({"more": int}, {"new_in": {2: ["more"]}}, "one_way"),
        ({}, {"new_in": {2: []}, "oldest_level": 2}, "refused"),
        ({}, {"run_on": "leader"}, "refused"),
        ({}, {"run_on": "leader", "since": 2}, "one_way"),
    ],
    ids=str,
)
@pytest.mark.thorough(keep_one_in=3)
async def test_the_verdict_holds_if_every_node_runs_the_commands(added, options, expected, tmp_path):
    new = type("Tally", (Tally,), {"__annotations__": added}, **options)
    async with memory_cluster(3, machine=Tally) as cluster:
        await Tally(cluster.raft("n1")).add()
        assert (await forecast(cluster.raft("n1"), new, tmp_path)).verdict == expected
        await asyncio.sleep(1)
        assert await starts(cluster, new, "n1") == (expected != "refused")
        if expected != "refused":
            assert all([await starts(cluster, new, name) for name in ("n2", "n3")])
            await asyncio.sleep(2)
            assert await starts(cluster, Tally, "n1") == (expected == "reversible")


DOCS = Path(__file__).parents[3] / "docs"


def recipe(folder, title, *names):
    page = (DOCS / "guides/migrations.md").read_text()
    (folder / "recipe.py").write_text(re.search(rf"## {title}.*?```python\n(.*?)```", page, re.DOTALL)[1])
    return map(runpy.run_path(str(folder / "recipe.py")).get, names)


async def test_after_the_types_the_methods_can_be_rolled_back_without_a_loss(tmp_path):
    running, types, methods = recipe(tmp_path, "Deploy the types first", "Running", "Types", "Methods")
    async with memory_cluster(3, machine=running) as cluster:
        await running(cluster.raft("n1")).order("bolt")
        for app, expected in ((types, "one_way"), (methods, "reversible")):
            assert (await forecast(cluster.raft("n1"), app, tmp_path)).verdict == expected
            await roll(cluster, app)
        await methods(cluster.raft("n1")).annotate("bolt", "urgent")
        await roll(cluster, types)
        await types(leader := await cluster.leader()).order("bolt")
        assert leader.machine.get_state().orders == {"bolt": types.Order(2, "urgent")}


async def test_new_names_roll_forwards_and_back(tmp_path):
    old, new = map(runpy.run_path(str(DOCS / "examples/test_rename.py")).get, ("OldNames", "NewNames"))
    async with memory_cluster(3, machine=old) as cluster:
        await old(cluster.raft("n1")).book(1, "a")
        for number, app in ((2, new), (3, old)):
            assert (await forecast(cluster.raft("n1"), app, tmp_path)).verdict == "reversible"
            await roll(cluster, app)
            booked = await app(cluster.raft("n1")).book(number, "b")
        assert booked == ["1 a", "2 b", "3 b"]
