"""A storage plugin that drops fields of the identity is found out, and refuses what would be unsafe on it."""

import sys

import msgspec
import pytest

from raftkit_core import hookimpl, load_plugins, open_raft
from raftkit_core.errors import PluginError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.recover import apply_recovery, look, plan_recovery
from raftkit_core.offline.seed import inspect, seed_cluster
from raftkit_core.offline.store import open_store
from raftkit_core.types.membership import Node

OF_0_1_13 = dict.fromkeys(("skipped", "needs_index_jump", "skips", "settling"), msgspec.UNSET)


def plugin_that_resets(fields):
    """Return a plugin for ``columns:FILE``. Like some real ones, its handles cannot be opened twice."""

    class Columns(sys.modules["onefile_storage"].OneFileStorage):
        was_opened = False

        async def open(self, context):
            assert not self.was_opened
            self.was_opened = True
            return await super().open(context)

        async def save_identity(self, identity):
            await super().save_identity(msgspec.structs.replace(identity, **fields))

    class Plugin:
        @hookimpl
        def raftkit_register_storage(self, registry):
            registry.add("columns", lambda url, context: Columns(url.file_path(context.data_dir)))

    return Plugin()


def node(stores, fields):
    return open_raft(
        "n1",
        storage="columns:log",
        network="memory:columns",
        data_dir=stores.folder / "old",
        initial_cluster={"n1": Node("memory:columns/n1")},
        plugins=[plugin_that_resets(fields)],
    )


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, OF_0_1_13])
async def test_a_restore_is_safe_or_refused_and_the_first_start_warns_of_that(stores, caplog, fields):
    path = stores.folder / "backup"
    async with node(stores, fields) as raft:
        index = (await raft.kv_put("k", b"v")).revision
        raft.trigger().snapshot()
        await raft.wait(20).metrics(lambda m: m.snapshot is not None and m.snapshot.index >= index, "a snapshot")
        source = await raft.get_snapshot()
        path.write_bytes(b"".join([chunk async for chunk in source.open(0)]))
        await source.close()
    assert ("does not keep needs_index_jump" in caplog.text.replace("skipped, ", "")) == bool(fields)

    stores.plugins = load_plugins([plugin_that_resets(fields)])
    settings = {"machine": "kv/1", "single_term_leader": False, "new_store_id": "e" * 32, "random_hex": "ab" * 16}
    parts = stores.log("columns:log"), stores.snapshots(), stores.context()
    restoring = seed_cluster(path, inspect(path), *parts, node=Node("memory:new/n1"), **settings)
    if fields:
        with pytest.raises(PluginError, match="does not keep needs_index_jump"):
            await restoring
    else:
        await restoring
    async with open_store(stores.log("columns:log"), stores.snapshots(), stores.context()) as store:
        assert store.identity.retired if fields else store.identity.needs_index_jump


async def test_a_recovery_is_refused_and_changes_nothing(stores):
    stores.plugins = load_plugins([plugin_that_resets(OF_0_1_13)])
    await stores.make("columns:log", committed=4)
    async with open_store(stores.log("columns:log"), stores.snapshots(), stores.context()) as store:
        before = store.identity, await store.log.read_state()
        found = await look(store, await standing_of(store, KvStateMachine(), stores.context()))
        with pytest.raises(PluginError, match="does not keep needs_index_jump"):
            await apply_recovery(store, plan_recovery([found], random_hex="ab" * 16))
    async with open_store(stores.log("columns:log"), stores.snapshots(), stores.context()) as store:
        assert (store.identity, await store.log.read_state()) == before


async def test_a_node_refuses_a_storage_that_drops_a_field_which_every_node_needs(stores):
    with pytest.raises(PluginError, match="does not keep machine"):
        async with node(stores, {"machine": ""}):
            pass
