"""A ``SimpleStateMachine`` publishes no snapshot that it could not restore, and warns if types would change."""

import asyncio
import dataclasses
from collections import defaultdict, deque
from typing import Annotated, Any

import msgspec
import pytest

from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.errors import RaftError, StorageError
from raftkit_core.state_machine import checked_snapshots
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.state_machine.state_parts import PIECEWISE_ITEMS
from raftkit_core.testing import StateMachineConformance
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.run_kit import run_kit

pytestmark = pytest.mark.virtual_time


class Seat(msgspec.Struct, frozen=True):
    row: int


@dataclasses.dataclass
class Hall:
    seats: dict[str, Seat]
    taken: Any = None


class Ledger(msgspec.Struct):
    total: int
    amounts: list[int]

    def __post_init__(self):
        if self.total != sum(self.amounts):
            raise ValueError(f"secret {self.total}")


def holding(state, state_type=Any):
    class Holder(SimpleStateMachine):
        state_type = Any

        def apply(self, command):
            return None

        def get_state(self):
            return state

        def set_state(self, state):
            pytest.fail("the check must not touch the state")

    Holder.state_type = state_type
    return Holder


async def snapshot_of(machine):
    return b"".join([chunk async for chunk in machine.snapshot()])


def tampered():
    ledger = Ledger(1, [1])
    ledger.total = 7
    return ledger


MANY = range(PIECEWISE_ITEMS + 5)
UNRESTORABLE = [
    ({"queue": deque()}, Any, "deque at $.queue"),
    (Hall({}, {"a secret": [object()]}), Hall, "object at $.taken[...][...]"),
    ({"ids": [*map(Seat, MANY), 2**64]}, Any, "int at $.ids[...]"),
    ({"ids": [*MANY, 2**64]}, Any, "an int of more than 64 bits"),
    ({"seats": {Seat(1): "ada"}}, Any, "Seat as a key of $.seats needs its type"),
    (Hall({"a secret": "x"}), Hall, "Expected `object`, got `str` - at `$.seats[...]`"),
    ([*MANY, None], list[int], f"` - at `$[{len(MANY)}]`"),
    ({"a": [*map(Seat, MANY)], "b": [*map(Seat, MANY), Seat("x")]}, dict[str, list[Seat]], "got `str`"),
    ([tampered()], list[Ledger], "a value is not valid - at `$[0]`"),
]


@pytest.mark.parametrize(("state", "state_type", "named"), UNRESTORABLE, ids=[each[2] for each in UNRESTORABLE])
async def test_a_state_that_cannot_be_restored_is_refused_without_quoting_it(state, state_type, named):
    with pytest.raises(StorageError) as refused:
        await snapshot_of(holding(state, state_type)())
    assert type(refused.value) is StorageError  # StorageCorrupt would stop the node
    assert named in str(refused.value)
    assert "secret" not in str(refused.value)


TYPES = [
    ({"a b": {"ada"}}, Any, "set at $[...] comes back as list"),
    ({"a b": {"ada"}}, dict[str, set[str]], None),
    ({"seats": [(1, 2)]}, Any, "tuple at $.seats[...] comes back as list"),
    (Hall({"x": Seat(1)}, Seat(2)), Hall, "Seat at $.taken comes back as dict"),
    (defaultdict(int, a=1), dict[str, int], "defaultdict at $ comes back as dict"),
    ({"a": [*MANY], "b": [*map(Seat, MANY)]}, Any, "Seat at $.b[...] comes back as dict"),
    ({"a b": [*MANY], "b": [*map(str, MANY)], "c": {1: None}}, Any, None),
    (set(MANY), set[int], None),
    (Ledger(sum(MANY), [*MANY]), Ledger, None),
    ([*MANY], Annotated[list[int], msgspec.Meta(min_length=len(MANY))], None),
]


@pytest.mark.parametrize(("state", "state_type", "warning"), TYPES, ids=range(len(TYPES)))
async def test_other_types_are_published_with_one_warning(state, state_type, warning, caplog):
    machine = holding(state, state_type)()
    for _ in range(2):
        assert await snapshot_of(machine) == msgspec.msgpack.encode(state)
    assert [warning in each and "state_type" in each for each in caplog.messages] == [True] * bool(warning)


async def test_a_large_state_is_decoded_in_small_pieces(monkeypatch):
    sizes, decode = [], checked_snapshots.decode_state
    monkeypatch.setattr(
        checked_snapshots, "decode_state", lambda data, kind: sizes.append(len(data)) or decode(data, kind)
    )
    state = {"a": {str(n): Seat(n) for n in range(3 * PIECEWISE_ITEMS)}, "b": {}}
    whole = len(await snapshot_of(holding(state, dict[str, dict[str, Seat]])()))
    assert max(sizes) < whole / 20
    assert whole <= sum(sizes) < 1.1 * whole


async def test_a_subclass_with_its_own_restore_is_not_checked():
    class Own(holding({Seat(1): 2})):
        async def restore(self, meta, chunks): ...

    assert await snapshot_of(Own())


class Rooms(SimpleStateMachine):
    state_type = Any
    command_type = str
    members = set

    def __init__(self):
        self.state = {"hall": self.members()}

    def apply(self, command):
        self.state["hall"].add(command)

    def get_state(self):
        return self.state

    def set_state(self, state):
        self.state = state


class Queue(Rooms):
    members = deque

    def apply(self, command):
        self.state["hall"].append(command)


class Converting(Rooms):
    def set_state(self, state):
        self.state = {"hall": set(state["hall"])}


async def test_a_failed_check_keeps_the_log_and_the_node_and_shows_in_health():
    async with memory_cluster(1, machine=Queue) as cluster:
        raft = await cluster.leader()
        await raft.write("ada")
        raft.trigger().snapshot()
        await asyncio.sleep(0.5)
        raft.trigger().purge_log(100)
        await raft.write("bob")
        status = await raft.status()
        assert (status.snapshot, status.purged) == (None, None)
        state, sentence = verdict(ClusterStatus(status, {"n1": status}, {}))
        assert state == "degraded"
        assert "deque at $.hall" in sentence


async def test_a_command_that_fails_after_a_restore_names_state_type():
    async with memory_cluster(1, machine=Rooms) as cluster:
        raft = await cluster.leader()
        await raft.write("ada")
        raft.trigger().snapshot()
        await raft.wait(5).metrics(lambda now: now.snapshot is not None)
        await cluster.stop("n1")
        with pytest.raises(RaftError, match=r"has no attribute 'add'.*state_type"):
            await (await cluster.start("n1")).write("bob")


@pytest.mark.parametrize(
    ("machine", "named"), [(Rooms, "set at $.hall"), (Queue, "deque at $.hall"), (Converting, None)]
)
def test_the_kit_finds_both_mistakes(machine, named):
    hooks = {"opener": lambda self: machine, "commands": lambda self, count: [*map(str, range(count))]}
    [result] = run_kit(type("Kit", (StateMachineConformance,), hooks), only=lambda name: "has_the_types" in name)
    assert result.outcome == ("failed" if named else "passed")
    assert (named or "") in result.text


class Showing(Converting):
    def query(self, query):
        return self.state


@pytest.mark.slow
def test_the_kit_accepts_a_query_that_returns_a_part_of_the_state():
    hooks = {"opener": lambda self: Showing, "commands": lambda self, count: [*map(str, range(count))]}
    kit = type("Kit", (StateMachineConformance,), hooks | {"queries": lambda self: [None]})
    assert {result.outcome for result in run_kit(kit, only=lambda name: "every_promise" in name)} == {"passed"}
