"""Each caller of a ``SimpleStateMachine`` gets the result of its own command, even if that is a part of the state."""

import asyncio
from collections import OrderedDict, defaultdict, deque
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from types import MappingProxyType
from typing import NamedTuple

import msgspec
import pytest
from in_folders import InFolders

from raftkit_core.runtime.overload import Caller, current_caller
from raftkit_core.state_machine.copies import local_copy, remote_copy
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing import Simulation
from raftkit_core.types.session import SessionSerial

pytestmark = pytest.mark.virtual_time
TICKETS = list(range(1, 41))


class Desk(msgspec.Struct):
    ticket: int = 0


class Desks(SimpleStateMachine):
    command_type = str
    result_type = Desk
    state_type = Desk

    def __init__(self):
        self.desk = Desk()

    def apply(self, command):
        self.desk.ticket += 1
        return self.desk

    def get_state(self):
        return self.desk

    def set_state(self, state):
        self.desk = state


@asynccontextmanager
async def running(folder, machine=Desks, count=3):
    async with InFolders(folder, count, storage="memory:", state_machine=machine) as cluster:
        await cluster.start_all()
        await cluster.initialize()
        yield cluster


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.slow
async def test_concurrent_callers_get_their_own_results(tmp_path, role, is_remote):
    async def draw():
        if is_remote:
            current_caller.set(Caller(7))
        return await raft.execute("draw", Desk)

    async with running(tmp_path) as cluster:
        raft = await getattr(cluster, role)()
        drawn = await asyncio.gather(*(draw() for _ in TICKETS))
    assert sorted(desk.ticket for desk in drawn) == TICKETS


async def test_a_session_remembers_each_commands_own_result_on_every_node(tmp_path):
    async with running(tmp_path) as cluster, (leader := await cluster.leader()).open_session() as session:
        serials = [SessionSerial(session.ref, serial, 0) for serial in TICKETS]
        first = await leader.write_many(["draw"] * len(serials), serials)
        successor = await cluster.follower()
        await leader.transfer_leader(successor.id)
        again = await successor.write_many(["draw"] * len(serials), serials)
    assert [each.data.ticket for each in first] == [each.data.ticket for each in again] == TICKETS


async def test_only_a_result_that_somebody_waits_for_is_copied(tmp_path):
    copies = []

    class Counted:
        def __deepcopy__(self, memo):
            copies.append(self)
            return self

    class Machine(Desks):
        def apply(self, command):
            return Counted()

    async with running(tmp_path, Machine) as cluster:
        written = await (await cluster.leader()).write_many(["draw"] * 5)
        for raft in cluster.rafts.values():
            await raft.wait(5).applied_index_at_least(written[-1].log_id.index)
    assert len(copies) == 5


@pytest.mark.parametrize("result", [memoryview(b"view"), MappingProxyType({})], ids=type)
async def test_an_embedded_caller_gets_the_original_of_what_cannot_be_copied(tmp_path, result):
    class Machine(Desks):
        def apply(self, command):
            return result

    async with running(tmp_path, Machine, 1) as cluster:
        assert (await (await cluster.leader()).write("draw")).data is result


class Price(msgspec.Struct, dict=True):
    cents: int
    notes: list[str] = []

    def __post_init__(self):
        self.euros = self.cents
        self.cents *= 100


@dataclass(frozen=True)
class Bill:
    prices: dict[str, tuple[Price, ...]]


@pytest.mark.parametrize("copy_of", [local_copy, lambda bills: remote_copy(bills, MsgspecCodec(str, list[Bill]))])
def test_a_copy_does_not_convert_the_fields_of_a_struct_again(copy_of):
    [bill] = copy_of([Bill({"tea": (price := Price(2),)})])
    price.notes.append("later")
    [copy] = bill.prices["tea"]
    assert (copy.cents, copy.euros, copy.notes) == (200, 2, [])


class Offer(NamedTuple):
    price: Price


@pytest.mark.parametrize(
    ("wrap", "place"),
    [
        (Offer, 0),
        (lambda price: deque([price], 3), 0),
        (lambda price: OrderedDict(tea=price), "tea"),
        (lambda price: defaultdict(list, tea=price), "tea"),
    ],
)
def test_a_struct_in_another_container_is_not_converted_again(wrap, place):
    copy = local_copy(result := wrap(Price(2)))
    assert repr(copy) == repr(result)
    assert copy[place] is not result[place]


def test_a_result_with_a_cycle_is_copied():
    ring = []
    ring.append(ring)
    assert (copy := local_copy(ring)) is not ring
    assert copy[0] is copy


def test_a_remote_caller_loses_nothing_that_the_codec_would_lose():
    noon = datetime(2030, 1, 1, 12, tzinfo=timezone(timedelta(hours=2)))
    assert remote_copy([noon], MsgspecCodec(str, list[datetime]))[0].hour == 12
    wider = {"ticket": 1, "note": "kept"}
    assert (copy := remote_copy(wider, Desks.codec)) == wider
    assert copy is not wider


def test_a_remote_caller_gets_the_bytes_that_a_view_had():
    buffer = bytearray(b"old")
    copy = remote_copy(memoryview(buffer), MsgspecCodec(str, bytes))
    buffer[:] = b"new"
    assert copy == b"old"


async def test_the_simulator_raises_no_false_alarm_for_such_results():
    async with Simulation(machine=Desks) as sim:
        leader = sim.raft(await sim.settle())
        drawn = await asyncio.gather(*(leader.execute("draw", Desk) for _ in TICKETS))
        await sim.settle()
    assert [desk.ticket for desk in drawn] == TICKETS
