"""A log in Redis gets regular backups. No act can set it aside, so those that would are refused."""

import pytest
from waiting import eventually

from core.node.way_back.sites import Notes, Site, files_of
from raftkit_core import read_backup
from raftkit_core.errors import ConfigError, RaftError

pytestmark = pytest.mark.thorough


async def test_backups_are_saved_and_restore_and_rejoin_change_nothing(start_redis, store_at, tmp_path):
    server = start_redis()
    folder = tmp_path / "backups"
    options = {"storage": store_at(server).url(), "clock": None}

    async def backup_of_the_note():
        for file in folder.glob("raftkit-*.snapshot"):
            if (await read_backup(file, Notes)).notes == {"a": "old"}:
                return file
        return None

    def stored():
        return files_of(tmp_path), {key: server.command("DUMP", key) for key in server.command("KEYS", "*")}

    async with Site(tmp_path) as site:
        raft = await site.start("n1", "n1", backups=folder, settings={"backup_interval_ms": 1000}, **options)
        await Notes(raft, timeout=60).put("a", "old")
        file = await eventually(backup_of_the_note, ignoring=RaftError)
        await Notes(raft, timeout=60).put("a", "new")
        await site.stop()

        before = stored()
        assert all(before)
        line = site.line("n1", "n1", **options)
        for act in lambda: line.restore(file), line.rejoin:
            with pytest.raises(ConfigError, match=r"nothing was changed: .* not in files") as raised:
                await act()
            assert "use the raftkit command" in raised.value.hint
            assert stored() == before
        await site.start("n1", "n1", **options)
        assert await site.served() == "new"
