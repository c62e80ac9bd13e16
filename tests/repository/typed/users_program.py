"""A user's program, in which mypy, pyright and ty must find no error. ``.ci/run lint`` checks it, and nothing runs it.

A line with ``type: ignore`` is one that each of them must refuse: they report an ignore that is not needed.
"""
# mypy: disable-error-code="ignore-without-code"
# pyright: reportUnnecessaryTypeIgnoreComment=true

import asyncio
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Protocol, assert_type

import msgspec

from raftkit_core import Node, Replicated, Security, command, open_raft, query
from raftkit_core.recipes import WorkQueue
from raftkit_core.testing import Simulation, rehearse
from raftkit_http import Client, SyncClient


class Reminders(Replicated, name="reminders/1"):
    jobs: WorkQueue[str]
    sent: list[str]

    @command
    def plan(self, user: str, when: datetime) -> int:
        self.at(when, key=user).remind(user)
        self.at(when + timedelta(days=1)).jobs.put(user)
        self.after(seconds=5).remind(user)
        self.every(seconds=60, key="sweep").remind("everybody")
        self.at(when).remind(7)  # type: ignore
        return self.count().result()

    @command
    def remind(self, user: str) -> None:
        self.jobs.put(user)
        self.sent.append(user)

    @query
    def count(self) -> int:
        return len(self.sent)


async def embed(members: dict[str, Node]) -> bytes:
    security = Security(secret_file="cluster.secret", tokens=Path("tokens"))
    Security(secret_file=7)  # type: ignore
    async with open_raft("n1", initial_cluster=members, state_machine=Reminders, security=security) as raft:
        assert_type(await Reminders(raft).plan("ann", datetime.now()), int)
        assert_type(await asyncio.create_task(Reminders(raft).count()), int)
        async with raft.lock("prices", shared=True) as held:
            assert_type(held.token, int)
        return msgspec.json.encode(await raft.admin.health())


async def call() -> None:
    async with Client(["http://127.0.0.1:7401"]) as client:
        await Reminders(client).remind("ann")
        await Reminders(client).remind(7)  # type: ignore


class Counting(SyncClient):
    def kv_put(self, *args: Any, **kwargs: Any) -> Any:
        return super().kv_put(*args, **kwargs)


class Store(Protocol):
    def kv_get(self, key: str, /) -> object: ...


def as_store(client: SyncClient) -> Store:
    return client


def block() -> None:
    with SyncClient(["http://127.0.0.1:7401"]) as client:
        client.kv_put("greeting", b"hello")
        client.kv_get(3.5)  # type: ignore
        SyncClient.kv_get(client, "greeting")
        with open_raft("n1", state_machine=Reminders) as node:
            Reminders(node).remind("ann")
            node.kv_get(3.5)  # type: ignore
        assert_type(client.admin.health().message, str)
        client.admin.backup("state.snapshot")
        Reminders(client).remind("ann")
        assert_type(Reminders(client).count().result(), int)
        with client.lock("prices", shared=True) as held:
            assert_type(held.token, int)


async def simulate() -> None:
    assert_type(rehearse(Reminders).count().result(), int)
    async with Simulation(seed=1) as cluster:
        await cluster.kv_put("greeting", b"hello")
        await cluster.kv_get("greeting")
        assert_type(await Reminders(cluster).count(), int)
        await cluster.kv_get(3.5)  # type: ignore
