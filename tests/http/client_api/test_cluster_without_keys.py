"""A call for keys to a cluster that runs a class says that this cluster has no keys."""

from __future__ import annotations

import pytest

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.errors import RaftError
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.kv import Put
from raftkit_http import Client

pytestmark = pytest.mark.slow

WRITES = {
    "kv_put": ("k", b"v"),
    "kv_delete": ("k",),
    "kv_cas": ("k", b"v", b"w"),
    "kv_transaction": ([Put("k", b"v")],),
    "kv_delete_range": ("k",),
    "lease_grant": (5,),
}


@pytest.mark.parametrize("run_on", ["leader", "all"])
async def test_every_connection_says_that_a_class_has_no_keys(run_on) -> None:
    class Tally(Replicated, name="tally/1", run_on=run_on):
        count: int

        @command
        def add(self) -> int:
            self.count += 1
            return self.count

    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with (
        open_raft("n1", storage="memory:", network=url, state_machine=Tally, initial_cluster={"n1": Node(url)}) as raft,
        Client([url], timeout=30) as client,
        Client([url], timeout=30, retry_writes=True) as retrying,
        raft.open_session() as session,
    ):
        for count, connection in enumerate((raft, session, client, retrying), start=1):
            for name, arguments in WRITES.items():
                with pytest.raises(RaftError, match=r"tally/1(, which)? has no keys") as refused:
                    await getattr(connection, name)(*arguments)
                assert refused.value.hint
            assert await Tally(connection).add() == count


async def test_reading_many_keys_says_that_a_class_has_none() -> None:
    class Tally(Replicated, name="tally/1"):
        count: int

        @command
        def add(self) -> None:
            self.count += 1

        @query
        def total(self) -> int:
            return self.count

    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with (
        open_raft("n1", storage="memory:", network=url, state_machine=Tally, initial_cluster={"n1": Node(url)}) as raft,
        Client([url], timeout=30) as client,
    ):
        for connection in raft, client:
            with pytest.raises(RaftError, match="tally/1, which has no keys") as refused:
                await connection.kv_get_many(["a", "b"])
            assert refused.value.hint
            with pytest.raises(RaftError, match="this is not a query of tally/1"):
                await connection.query(["a", "b"], int)
            assert await Tally(connection).total() == 0
