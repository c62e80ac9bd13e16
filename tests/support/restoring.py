"""Backups of a ``MemoryCluster``, and a state machine whose load of one can be held or broken."""

import asyncio
from itertools import count

import pytest

from raftkit_core.errors import RaftError
from raftkit_core.kv.memory import KvStateMachine

_numbers = count()


async def saved(cluster, folder):
    """A file with the leader's present state."""
    leader = await cluster.leader()
    applied = leader.metrics().value.applied_index
    leader.trigger().snapshot()
    await cluster.eventually(lambda: (last := leader.metrics().value.snapshot) and last.index >= applied, "a snapshot")
    (file := folder / f"{next(_numbers)}.snapshot").write_bytes(cluster.disk(leader.id).snapshot[1])
    return file


async def backup_and_later_write(cluster, folder):
    """The backup has ``k`` as ``old``. The cluster has it as ``new``."""
    leader = await cluster.leader()
    await leader.kv_put("k", b"old")
    file = await saved(cluster, folder)
    await leader.kv_put("k", b"new")
    return file


async def all_have(cluster, value):
    """Every running node has ``value`` as ``k``, and the cluster takes writes in an ordinary membership."""
    leader = await cluster.leader()
    await cluster.applied((await leader.kv_put("probe", b"1", timeout=20)).revision)
    for raft in cluster.rafts.values():
        assert raft.fatal is None
        assert (await raft.kv_get("k", consistency="stale")).value == value
    await cluster.eventually(lambda: not leader.metrics().value.membership.membership.is_joint, "the pin's end")


async def refusal(restoring):
    """Return the error of a restore that must end as not applied."""
    with pytest.raises(RaftError) as caught:
        await restoring
    assert (caught.value.outcome, caught.value.retryable) == ("not_applied", False), caught.value
    assert "nothing was restored" in caught.value.message
    return caught.value


class Loads:
    """Makes key-value machines whose load waits while ``may_load`` is clear, and raises ``error`` midway."""

    def __init__(self):
        self.begun, self.may_load, self.error = asyncio.Event(), asyncio.Event(), None
        self.may_load.set()

    def __call__(self):
        machine = KvStateMachine()
        load = machine.restore

        async def held(chunks):
            self.begun.set()
            await self.may_load.wait()
            async for chunk in chunks:
                yield chunk
                if self.error is not None:
                    raise self.error

        machine.restore = lambda meta, chunks: load(meta, held(chunks))
        return machine

    async def held_in(self, restoring):
        """Start ``restoring``, and return its task once the leader loads the backup."""
        self.may_load.clear()
        task = asyncio.create_task(restoring)
        await self.begun.wait()
        return task
