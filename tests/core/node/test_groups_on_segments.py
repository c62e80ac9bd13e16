"""Groups that share a listener, each with a segment log and a class that runs on the leader."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from tills import Till

from raftkit_core import Node, open_raft
from raftkit_core.errors import IdentityError, StorageLocked
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

pytestmark = pytest.mark.slow

GROUPS = ("north", "south")


def opening(url, group, folder):
    options = {"storage": "segments:log", "state_machine": Till, "initial_cluster": {"n1": Node(url)}}
    return open_raft("n1", network=url, group=group, data_dir=folder, **options)


@asynccontextmanager
async def clients_of_groups(url, folder):
    async with AsyncExitStack() as stack:
        for group in GROUPS:
            await stack.enter_async_context(opening(url, group, folder / group))
        yield [await stack.enter_async_context(Client([url], group=group, timeout=60)) for group in GROUPS]


@pytest.mark.thorough
async def test_each_group_has_its_own_locks_and_keeps_its_own_state(tmp_path):
    (url,) = free_urls(1)
    async with clients_of_groups(url, tmp_path) as (north, south), north.lock("till"), south.lock("till") as held:
        tickets = [[await Till(north).issue()], [await Till(south).issue(), await Till(held).issue()]]
    async with clients_of_groups(url, tmp_path) as clients:
        assert [await Till(client).issued() for client in clients] == tickets


async def test_a_group_cannot_take_the_log_of_another(tmp_path):
    (url,) = free_urls(1)
    async with opening(url, "north", tmp_path):
        with pytest.raises(StorageLocked):
            await opening(url, "south", tmp_path)
    with pytest.raises(IdentityError):
        await opening(url, "south", tmp_path)
