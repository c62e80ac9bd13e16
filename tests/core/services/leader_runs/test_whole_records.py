"""Generated classes with all kinds of record go through JSON calls, snapshots, restarts and deploys. Each view of each
node must equal what a query sees, and a record that is put back from a backup must be exactly what it was."""

import asyncio
import dataclasses
import json
from collections import deque, namedtuple
from datetime import date
from decimal import Decimal
from itertools import count
from random import Random
from typing import Annotated, Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest
from office import apply, json_key, listed
from seeding import seeds
from tills import install, running

from raftkit_core import Replicated, command, query
from raftkit_core.client.data import DataCalls, stored_at
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.description import call_from_json
from raftkit_core.replicated.editing.omitted_fields import Place
from raftkit_core.replicated.encoding.copying import Shape
from raftkit_core.replicated.encoding.datatypes import convert, python_type
from raftkit_core.replicated.encoding.json_form import decoded, encoded, shown
from raftkit_core.replicated.leader import paths
from raftkit_core.replicated.rows import EffectRows, ExportRows, end_frame
from raftkit_core.types.data import CorrectState, PreviewCorrection

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KINDS = ("dataclass", "frozen", "slots", "attrs", "struct", "short", "array", "tuple", "model")
SALTS = count()


class Field(NamedTuple):
    annotation: Any
    default: Any
    json: Any


FIELDS = [
    Field(int, 7, 8),
    Field(str, "a = b", "given"),
    Field(float, 0.5, 2.25),
    Field(bool, True, False),
    Field(Decimal, Decimal("2.50"), "100.00"),
    Field(date | None, None, "2030-01-02"),
    Field(bytes, b"\xff", "AAE="),
    Field(tuple[int, ...], (), [1, 2]),
    Field(frozenset[int], frozenset([3]), [4]),
    Field(Any, b"no text", {"a": [1]}),
]
WRAPPERS = [
    (lambda kind: kind, lambda data: data),
    (lambda kind: kind | None, lambda data: data),
    (lambda kind: list[kind], lambda data: [data, data]),
    (lambda kind: dict[str, kind], lambda data: {"a": data}),
    (lambda kind: tuple[int, kind], lambda data: [1, data]),
    (lambda kind: deque[kind], lambda data: [data]),
]


def salted(text):
    return f"{text[:20]}+{next(SALTS)}"


def salt_the_secret(record):
    put = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
    put(record, "secret", salted(record.secret))


class Plan:
    """A kind of record, which each release declares with one more field."""

    def __init__(self, dice, name, kind, depth, may_have_code):
        self.name = name
        self.kind = kind
        self.has_code = may_have_code and kind != "tuple" and dice.random() < 0.4
        self.fields = dice.sample(FIELDS, 5)
        self.wrap_type, self.wrap_data = dice.choice(WRAPPERS)
        self.inner = Plan(dice, f"{name}Part", dice.choice(KINDS), depth - 1, may_have_code) if depth else None

    def optional(self, release):
        return {f"f{at}": field for at, field in enumerate(self.fields[: 3 + release])}

    def data(self, dice, release):
        data = {"secret": "sesame"}
        if self.inner:
            data["inner"] = self.inner.data(dice, release)
        optional = [(name, field.json) for name, field in self.optional(release).items()]
        size = dice.randint(0, len(optional))
        if self.kind in ("array", "tuple"):
            return self.wrap_data([*[self.name] * (self.kind == "array"), *(data | dict(optional[:size])).values()])
        return self.wrap_data(data | dict(dice.sample(optional, size)))

    def annotation(self, release):
        types = {"secret": str}
        if self.inner:
            types["inner"] = self.inner.annotation(release)
        types |= {name: field.annotation for name, field in self.optional(release).items()}
        defaults = {name: field.default for name, field in self.optional(release).items()}
        made = self._class(types, defaults)
        made.field_names = tuple(types)
        return self.wrap_type(made)

    def _class(self, types, defaults):
        members = {"__annotations__": types, "__module__": __name__, **defaults}
        if self.kind == "tuple":
            made = namedtuple(self.name, types, defaults=defaults.values())
            made.__annotations__ = types
            return made
        if self.kind == "model":
            types["secret"] = Annotated[str, pydantic.AfterValidator(salted)] if self.has_code else str
            return type(self.name, (pydantic.BaseModel,), members | {"model_config": {"arbitrary_types_allowed": True}})
        if self.has_code:
            members["__attrs_post_init__" if self.kind == "attrs" else "__post_init__"] = salt_the_secret
        if self.kind in ("struct", "short", "array"):
            options = {"omit_defaults": self.kind != "struct", "array_like": self.kind == "array"}
            return type(self.name, (msgspec.Struct,), members, tag=self.kind == "array", **options)
        if self.kind == "attrs":
            return attrs.define(type(self.name, (), members))
        options = {"frozen": self.kind == "frozen", "slots": self.kind == "slots"}
        return dataclasses.dataclass(type(self.name, (), members), **options)


def seen(value, is_exact=False):
    """What a method sees, as the JSON of docs/guides/data.md. ``is_exact`` adds the classes and the set fields."""
    if hasattr(value, "field_names"):
        own = getattr(value, "__dict__", None) or {name: getattr(value, name) for name in value.field_names}
        data = seen(own, is_exact)
        if is_exact:
            return [type(value).__name__, sorted(getattr(value, "model_fields_set", ())), data]
        if isinstance(value, msgspec.Struct) and value.__struct_config__.array_like:
            return [type(value).__name__, *data.values()]
        return list(data.values()) if isinstance(value, tuple) else data
    if isinstance(value, dict):
        return {json_key(key): seen(each, is_exact) for key, each in value.items()}
    if isinstance(value, list | tuple | deque | frozenset):
        return [seen(each, is_exact) for each in value]
    return repr(value) if is_exact else msgspec.to_builtins(value)


def class_of(plan, release, options):
    record = plan.annotation(release)

    class Store(Replicated, name="store/1", **options):
        records: dict[int, record]

        @command
        def put(self, key: int, value: record) -> None:
            self.records[key] = value

        @query
        def all(self, is_exact: bool = False) -> Any:
            return seen(self.records, is_exact)

    return Store


class Backup(DataCalls):
    def __init__(self, chunks):
        self._chunks = [*chunks, end_frame("c", 1)]

    async def _frames(self, machine, attributes):
        for chunk in self._chunks:
            yield chunk


async def correct(raft, path, text=None, backup=None):
    """Do what ``raftkit state set`` and ``delete`` do."""
    old = await NodeAccess(raft).data.get(path, 5)
    source = ()
    if backup:
        record, layout = await stored_at(backup, path[: old.depth])
        source = encoded(record), layout
    preview = await raft.call(PreviewCorrection(path, text, old.check, *source))
    await raft.call(CorrectState(path, preview.json, old.check, preview.record))
    assert (await NodeAccess(raft).data.get(path, 5)).json == preview.json, "it has stored something else"


async def check_views(cluster, kind, has_feed):
    expected = await kind(await cluster.leader()).all()
    for raft in cluster.rafts.values():
        assert await kind(raft).all() == expected, "a query"
        assert apply({}, await listed(raft.export())) == {"records": expected}, "an export"
        _, *rows = [row async for piece in raft.export(kind) for row in piece.changes]
        assert seen({row.path[1]: row.value for row in rows}) == expected, "a typed export"
        backup = Backup(await listed(raft.machine.snapshot()))
        assert apply({}, await listed(backup.export())) == {"records": expected}, "a backup"
        for key, value in expected.items():
            assert json.loads((await NodeAccess(raft).data.get(["records", key], 5)).json) == value, "a look-up"
        events = await listed(raft.changes(follow=False)) if has_feed else []
        latest = {str(row.path[1]): row.value for event in events for row in event.changes}
        assert latest == {key: expected[key] for key in latest}, "the feed"
    assert len({raft.machine._state.hash % 2**64 for raft in cluster.rafts.values()}) == 1


async def run_seed(seed):
    dice = Random(seed)
    is_on_leader = seed % 5 != 4
    options = {"run_on": "leader"} if is_on_leader else {"run_on": "all"}
    plan = Plan(dice, "Record", KINDS[seed % len(KINDS)], dice.randrange(3), is_on_leader)
    kind = class_of(plan, 0, options)
    keys = count()
    backups = []

    async def put(release):
        raft = dice.choice(list(cluster.rafts.values()))
        key = next(keys)
        await raft.write(
            call_from_json(raft.machine, "command", "put", {"key": key, "value": plan.data(dice, release)})
        )
        await kind(raft).all()
        backups.append((str(key), Backup(await listed(raft.machine.snapshot()))))
        if dice.random() < 0.3:
            raft.trigger().snapshot()
            await asyncio.sleep(0.1)

    async with running(3, kind) as (cluster, _):
        with pytest.MonkeyPatch.context() as patch:
            if is_on_leader:  # as release 0.1.16 wrote
                patch.setattr(Shape, "whole", lambda shape, value, **_: value)
            await put(0)
        for release in sorted(dice.choices(range(3), k=2)) if is_on_leader else [0]:
            kind = class_of(plan, release, options)
            for node in dice.sample(sorted(cluster.rafts), 3):
                await install(cluster, node, kind)
            await asyncio.sleep(3)
            await put(release)
            await put(release)
            await check_views(cluster, kind, is_on_leader)
        if not is_on_leader:
            return
        raft = dice.choice(list(cluster.rafts.values()))
        before = await kind(raft).all(is_exact=True)
        for key, backup in backups:
            await correct(raft, ["records", key])
            if dice.random() < 0.5:
                await correct(raft, ["records", key], json.dumps(plan.data(dice, release)))
            await correct(raft, ["records", key], backup=backup)
        for each in cluster.rafts.values():
            assert await kind(each).all(is_exact=True) == before, "it has come back changed"
        await check_views(cluster, kind, is_on_leader)


@pytest.mark.parametrize("seed", [pytest.param(each, marks=[pytest.mark.slow] * (0 < each < 10)) for each in seeds(10)])
@pytest.mark.thorough(keep_one_in=3)
async def test_all_views_agree_and_deleted_records_come_back_exactly(seed):
    await run_seed(seed)


def through_json(target, saved, layout):
    return convert(shown(decoded(saved)), python_type(target._shape.info))


def validating_again(target, correction, corrected=paths.Target.corrected):
    return corrected(target, msgspec.structs.replace(correction, record=None))


PLANTED = {
    "defaults stay in the class": (Shape, "_fill_stored", property(lambda shape: None)),
    "exports ignore the layout": (ExportRows, "_use_layout", lambda rows, layout: None),
    "the feed ignores the layout": (EffectRows, "_use_layout", lambda rows, layout: None),
    "paths lose their type": (Place, "inner", lambda place: Place()),
    "a backup is new input": (paths.Target, "_converted", through_json),
    "the write validates again": (paths.Target, "corrected", validating_again),
}


@pytest.mark.parametrize("bug", PLANTED)
@pytest.mark.thorough(keep_one_in=2)
async def test_a_planted_bug_is_found(bug, monkeypatch):
    async def search():
        for seed in (0, 5, *range(10, 30)):
            await run_seed(seed)

    monkeypatch.setattr(*PLANTED[bug])
    with pytest.raises(AssertionError):
        await search()
