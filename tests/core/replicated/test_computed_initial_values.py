"""Nodes agree on an initial value that each process computes for itself."""

import asyncio
import sys
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing.cluster import memory_cluster

LOGINS = """
import secrets
from raftkit_core import Replicated, command, query

class Logins(Replicated, name="logins/1"):
    salt: bytes = {salt}
    attempts: int = {attempts}
    salted: list[bytes]

    @command
    def register(self) -> None:
        self.salted.append(self.salt)

    @query
    def values(self) -> tuple[bytes, int, list[bytes]]:
        return self.salt, self.attempts, self.salted
"""


@pytest.fixture
def logins(tmp_path, monkeypatch):
    """Deploy a release, and return a factory whose every machine comes from an import of its own."""

    def deploy(salt="secrets.token_bytes()", attempts=1):
        (path := tmp_path / "logins.py").write_text(source := LOGINS.format(salt=salt, attempts=attempts))

        def imported():
            monkeypatch.setitem(
                sys.modules, "logins", module := module_from_spec(spec_from_file_location("logins", path))
            )
            exec(source, vars(module))
            return machine_type(module.Logins)()

        return imported

    return deploy


def caller(raft):
    return raft.machine.schema.owner(raft)


async def values_at(cluster):
    return [await caller(raft).values() for raft in cluster.rafts.values()]


async def roll(cluster, machine):
    for node_id in list(cluster.rafts):
        await cluster.stop(node_id)
        await cluster.start(node_id, machine=machine)
        await asyncio.sleep(5)


@pytest.mark.virtual_time
@pytest.mark.slow
@pytest.mark.parametrize("is_written_at_once", [False, True])
@pytest.mark.thorough(unless="False")
async def test_founders_that_compute_different_values_get_the_leaders(is_written_at_once, logins):
    async with memory_cluster(3, machine=logins()) as cluster:
        if is_written_at_once:
            await caller(cluster.raft("n2")).register()
        await asyncio.sleep(10)
        first, *others = await values_at(cluster)
        assert others == [first, first]
        assert first[2] == [first[0]] * is_written_at_once
        status = await (await cluster.leader()).status()
        assert not status.other_values
        assert not status.diverged
        await roll(cluster, logins(attempts=2))  # an edit counts for the values that were equal
        assert await values_at(cluster) == [(first[0], 2, first[2])] * 3


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_a_deploy_before_the_first_command_assigns_nothing(logins):
    async with memory_cluster(3, machine=logins(salt=b"a")) as cluster:
        await cluster.leader()
        await roll(cluster, logins(salt=b"b"))
        assert await values_at(cluster) == [(b"b", 1, [])] * 3
