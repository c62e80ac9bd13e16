"""Groups that share their addresses and a folder of backups, on real sockets. An act concerns only its own group."""

import shutil
from contextlib import AsyncExitStack
from functools import partial

import pytest
from grouped import opening
from waiting import eventually

from core.node.way_back.sites import QUICK, SLOW_HEARTBEAT, THREE, Notes
from raftkit_core import Config, read_backup
from raftkit_core.errors import IdentityError, RaftError
from raftkit_core.offline.backup_folder import BackupFolder
from raftkit_core.testing.ports import free_urls

pytestmark = pytest.mark.thorough

NAMES = THREE.split()


class Groups(AsyncExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.urls = free_urls(3)
        self.running = {}

    def line(self, group, name):
        config = Config(**SLOW_HEARTBEAT, backup_interval_ms=2000)
        options = {"state_machine": Notes, "autopilot": QUICK, "config": config, "backups": self.folder / "backups"}
        return opening(self.folder, self.urls, group, name, retry_writes=True, **options)

    async def start(self, group, names=NAMES):
        for name in names:
            self.running[group, name] = raft = await self.line(group, name)
            self.push_async_callback(raft.shutdown)

    async def stop(self, group):
        for name in NAMES:
            await self.running.pop((group, name)).shutdown()

    async def put(self, group, text):
        await Notes(self.running[group, "n1"], timeout=60).put("a", text)

    async def served(self, group):
        """The cluster and the note that all nodes of ``group`` have."""
        nodes = [self.running[group, name] for name in NAMES]
        (text,) = {await eventually(partial(Notes(each).get, "a"), ignoring=RaftError) for each in nodes}
        (cluster_id,) = {each.cluster_id for each in nodes}
        return cluster_id, text

    async def backup_with(self, group, text):
        async def look():
            for file in BackupFolder(self.folder / "backups").of_group(group):
                if (await read_backup(file, Notes)).notes == {"a": text}:
                    return file
            return None

        return await eventually(look, ignoring=RaftError)


async def test_one_group_goes_back_while_the_other_serves(tmp_path):
    async with Groups(tmp_path) as groups:
        await groups.start("orders")
        await groups.put("orders", "old")
        file = await groups.backup_with("orders", "old")
        await groups.start("default")  # it is empty, and the backups are not its own
        await groups.put("default", "other")
        await groups.backup_with("default", "other")
        other = await groups.served("default")
        await groups.put("orders", "new")

        await groups.running["orders", "n1"].shutdown()
        with pytest.raises(IdentityError, match="still runs"):
            await groups.line("orders", "n1").restore(file)
        await groups.stop("orders")
        await groups.line("orders", "n1").restore(file)
        await groups.start("orders", ["n1"])
        for name in "n2", "n3":
            await eventually(groups.line("orders", name).rejoin, ignoring=RaftError)
            await groups.start("orders", [name])
        restored, text = await groups.served("orders")
        assert text == "old"

        await groups.stop("orders")
        for name in "n1", "n2":
            shutil.rmtree(tmp_path / name / "orders")
        await groups.start("orders", ["n1", "n2"])
        await groups.line("orders", "n3").recover()
        await groups.start("orders", ["n3"])
        recovered, text = await groups.served("orders")
        assert (text, recovered == restored) == ("old", False)

        assert await groups.served("default") == other
        await groups.put("default", "goes on")
        await groups.backup_with("default", "goes on")
        assert not any(tmp_path.glob("*/default/replaced-*"))
