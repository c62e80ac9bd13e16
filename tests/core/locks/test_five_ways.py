"""The same rules for ``Client``, ``SyncClient``, ``Raft``, ``SyncRaft`` and the command line, with real processes.

Clients are given only the leader's address. Embedded nodes join as learners.
"""

import asyncio
import socket
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from real_cluster import real_cluster
from waiting import eventually

from raftkit_core import Node
from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Put
from raftkit_http import Client

pytestmark = [pytest.mark.process, pytest.mark.parametrize("way", ["Client", "SyncClient", "Raft", "SyncRaft", "cli"])]

SHELL = """
trap 'echo cleans; until [ -e finish ]; do sleep 0.05; done; echo ends; exit' TERM
echo begins
while :; do sleep 0.05; done
"""


class Scene:
    def __init__(self, way, cluster, rival):
        self.way, self.cluster, self.rival, self.folder = way, cluster, rival, cluster.folder

    async def start(self, job="hold", ttl=3):
        self.leader = (await self.rival.status()).leader
        url, (own,) = self.cluster.urls[self.leader], free_urls(1)
        words = [Path(__file__).with_name("lock_program.py"), self.way, job, url, str(ttl), own]
        if self.way == "cli":
            hold = ["lock", "job", "--ttl", str(ttl), "--", "sh", "-c", SHELL]
            words = ["-m", "raftkit_cli", "-e", url, *(hold if job == "hold" else ["kv", "watch", "--list", "cfg/"])]
        with (self.folder / "output").open("w") as output:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable, "-u", *words, cwd=self.folder, stdout=output, stderr=output
            )
        if "Raft" in self.way:
            await self.says("open")
            await self.rival.add_learner("own", Node(own))
        (self.folder / "go").touch()

    @property
    def output(self):
        return (self.folder / "output").read_text()

    async def says(self, text):
        await eventually(lambda: text in self.output, ignoring=RaftError)

    async def is_free(self, wait):
        with suppress(WaitTimeout):
            async with self.rival.lock("job", wait=wait):
                return True
        return False


@asynccontextmanager
async def scene_of(way, folder):
    async with real_cluster(folder) as cluster, Client(list(cluster.urls.values())) as rival:
        scene = Scene(way, cluster, rival)
        await eventually(lambda: scene.is_free(0), ignoring=RaftError)
        try:
            yield scene
        finally:
            print(scene.output)
            (folder / "finish").touch()
            with suppress(ProcessLookupError):
                scene.process.kill()
            await scene.process.wait()


async def test_a_lock_is_renewed_during_a_slow_shutdown_and_released_after_it(way, tmp_path):
    async with scene_of(way, tmp_path) as scene:
        await scene.start()
        await scene.says("begins")
        scene.process.terminate()
        await scene.says("cleans")
        assert not await scene.is_free(4)
        (tmp_path / "finish").touch()
        await scene.process.wait()
        assert "ends" in scene.output
        assert await scene.is_free(0)


async def test_a_dead_holder_expires_while_leadership_is_transferred(way, tmp_path):
    async with scene_of(way, tmp_path) as scene:
        await scene.start()
        await scene.says("begins")
        scene.process.kill()

        async def is_free_after_a_transfer():
            await scene.rival.transfer_leader()
            return await scene.is_free(0.5)

        await eventually(is_free_after_a_transfer, ignoring=RaftError)


async def test_a_holder_keeps_its_lock_when_its_only_node_freezes(way, tmp_path):
    async with scene_of(way, tmp_path) as scene:
        await scene.start(ttl=6)
        await scene.says("begins")
        scene.cluster.pause(scene.leader)
        assert not await scene.is_free(7)
        assert "cleans" not in scene.output


async def test_a_waiter_outlasts_an_outage_and_its_old_session_is_closed(way, tmp_path):
    async with scene_of(way, tmp_path) as scene:
        lock = scene.rival.lock("job")
        await lock.acquire()
        await scene.start(ttl=2)

        async def waiters():
            return [waiter for line in (await scene.rival.list_places()).lines for waiter in line.waiters]

        (waiter,) = await eventually(waiters, ignoring=RaftError)
        assert waiter.pid == scene.process.pid
        for name in scene.cluster.urls:
            scene.cluster.kill(name)
        await asyncio.sleep(7.5)  # longer than the waiter's session lasts, and than a request's timeout
        for name in scene.cluster.urls:
            scene.cluster.start(name)
        with suppress(RaftError):
            await lock.release()
        await scene.says("begins")
        assert waiter.session not in [each.id for each in (await scene.rival.list_sessions()).sessions]


async def test_list_and_watch_delivers_every_change_although_its_node_freezes(way, tmp_path):
    async with scene_of(way, tmp_path) as scene, scene.rival.open_session() as session:
        await session.kv_put("cfg/a", b"")
        await scene.start("watch")
        await scene.says("cfg/a")
        await session.kv_transaction([Put("cfg/b", b""), Put("other", b""), Put("cfg/c", b"")])
        await scene.says("cfg/c")
        scene.cluster.pause(scene.leader)
        await session.write(Put("cfg/d", b""), timeout=60)
        await scene.says("cfg/d")
        assert [word for word in scene.output.split() if "cfg/" in word] == ["cfg/a", "cfg/b", "cfg/c", "cfg/d"]


async def test_an_operator_finds_and_evicts_the_holder(way, tmp_path):
    async with scene_of(way, tmp_path) as scene:
        (tmp_path / "finish").touch()
        await scene.start()
        await scene.says("begins")

        async def raftkit(*words):
            words = ["-m", "raftkit_cli", "-e", scene.cluster.urls[scene.leader], "session", *words]
            process = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=asyncio.subprocess.PIPE)
            return (await process.communicate())[0].decode()

        (row,) = [line.split() for line in (await raftkit("list")).splitlines() if "lock/job" in line]
        assert row[1:4] == ["open", socket.gethostname(), str(scene.process.pid)]
        assert "free within 3 s" in await raftkit("close", row[0])
        async with scene.rival.lock("job", wait=60):
            assert "ends" in scene.output
        await scene.says("was evicted")
