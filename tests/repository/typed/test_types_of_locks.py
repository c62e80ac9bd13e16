"""Programs with locks whose types are checked: ``assert_type`` by mypy, the rest by running them."""

import asyncio
from contextlib import aclosing, closing
from typing import assert_type

import pytest

from raftkit_core import Node, Raft, open_raft
from raftkit_core.recipes import Held, Holder, Registration, SyncHeld
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient

pytestmark = pytest.mark.slow


async def with_a_loop(client: Raft | Client) -> int:
    async with client.semaphore("workers", 2) as slot, client.elect("boss", b"me") as term:
        assert_type((slot, term), tuple[Held, Held])
        assert_type((slot.token, slot.slot, slot.is_valid, slot.seconds_left), tuple[int, int, bool, float])
        assert assert_type(await client.elected("boss"), Holder | None) is not None
    async with client.register("web", b"me") as registration, aclosing(client.watch_members("web")) as lists:
        assert assert_type(registration, Registration).is_valid
        assert assert_type(await client.members("web"), list[Holder]) == assert_type(await anext(lists), list[Holder])
    async with client.lock("report", wait=60) as held:
        return assert_type(held, Held).token


def without_a_loop(url: str) -> int:
    with SyncClient([url]) as client:
        with client.semaphore("workers", 2) as slot, client.elect("boss", b"me") as term:
            assert_type((slot, term), tuple[SyncHeld, SyncHeld])
            assert_type((slot.token, slot.slot, slot.is_valid, slot.seconds_left), tuple[int, int, bool, float])
            assert assert_type(client.elected("boss"), Holder | None) is not None
        with client.register("web", b"me") as registration, closing(client.watch_members("web")) as lists:
            assert assert_type(registration, Registration).is_valid
            assert assert_type(client.members("web"), list[Holder]) == assert_type(next(lists), list[Holder])
        with client.lock("report", on_lost=print) as held:
            return assert_type(held, SyncHeld).token


async def test_every_client_has_the_same_calls() -> None:
    (url,) = free_urls(1)
    async with (
        open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft,
        Client([url]) as client,
    ):
        await raft.wait(60).any_leader()
        assert await with_a_loop(raft) < await with_a_loop(client) < await asyncio.to_thread(without_a_loop, url)
