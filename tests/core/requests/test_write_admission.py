"""Quotas and pauses admit the same calls, wherever a class runs its commands."""

import asyncio
from contextlib import asynccontextmanager

import pydantic
import pytest
from class_forms import both_forms
from tills import call, followers, running

from raftkit_core import Replicated, command, query
from raftkit_core.errors import NoSpace, Overloaded
from raftkit_core.services.classes.edits import PrepareEdit
from raftkit_core.types.session import SessionSerial


class Guest(pydantic.BaseModel):
    name: str


class Hotel(Replicated, name="hotel/1", run_on="all"):
    rooms: list[int]

    @command
    def book(self, room: int) -> int:
        self.rooms.append(room)
        return len(self.rooms)

    @command
    def book_for(self, guest: Guest, room: int = 1) -> None:
        self.rooms.append(room)

    @query
    def booked(self) -> list[int]:
        return self.rooms


pytestmark = [pytest.mark.slow, pytest.mark.virtual_time, both_forms(Hotel)]


@asynccontextmanager
async def hosted(kind):
    """A leader, its service host, and a follower."""
    hosts = {}
    async with running(machine=kind, services=[lambda host: hosts.update({host.node_id: host})]) as (cluster, leader):
        yield leader, hosts[leader.id], followers(cluster, leader)[0]


def without_odd_rooms(host, error=NoSpace):
    return host.quota(lambda: True, lambda booking: booking.room % 2 == 1, lambda: error("no odd room is left"))


@pytest.mark.parametrize("error", [NoSpace, Overloaded])
@pytest.mark.parametrize("earlier", [1, 100], ids=["new method", "quick method"])
async def test_a_quota_refuses_exactly_the_calls_of_a_batch_that_need_it(kind, error, earlier):
    async with hosted(kind) as (leader, host, _):
        await leader.write_many([call("book", 0, of=kind)] * earlier)
        with without_odd_rooms(host, error):
            outcomes = await leader.write_many([call("book", room, of=kind) for room in range(1, 7)])
        assert [isinstance(each, error) for each in outcomes] == [True, False] * 3
        await kind(leader).book(7)
        assert (await kind(leader).booked())[earlier:] == [2, 4, 6, 7]


async def test_a_quota_sees_the_arguments_and_defaults_of_a_forwarded_call_with_records(kind):
    async with hosted(kind) as (_, host, follower):
        with without_odd_rooms(host):
            await kind(follower).book_for(Guest(name="ada"), 2)
            with pytest.raises(NoSpace, match="no odd room"):
                await kind(follower).book_for(Guest(name="bob"))
        assert await kind(follower).booked() == [2]


async def test_each_call_gets_the_error_of_its_own_quota(kind):
    async with hosted(kind) as (leader, host, _):
        with without_odd_rooms(host), host.quota(lambda: True, lambda _: True, lambda: NoSpace("full")):
            outcomes = await leader.write_many([call("book", room, of=kind) for room in (1, 2)])
        assert [each.message for each in outcomes] == ["no odd room is left", "full"]


@pytest.mark.parametrize("is_paused", [False, True], ids=["quota", "pause"])
async def test_locks_and_the_retry_of_an_applied_call_pass(kind, is_paused):
    async with hosted(kind) as (leader, host, follower), leader.open_session() as session:

        def book(serial):
            return leader.write(call("book", 1, of=kind), session=SessionSerial(session.ref, serial))

        first = await book(1)
        if is_paused:
            await leader.call(PrepareEdit())
        with without_odd_rooms(host):
            async with follower.lock("desk"):
                new, retry = await asyncio.gather(book(2), book(1), return_exceptions=True)
        assert type(new) is (Overloaded if is_paused else NoSpace)
        assert (retry.log_id, retry.data) == (first.log_id, 1)
        await leader.call(PrepareEdit(cancel=True))
        assert (await book(2)).data == 2
        assert await kind(follower).booked() == [1, 1]
