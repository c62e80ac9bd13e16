"""The program of "Several groups" in the guide to embedding goes on with the groups whose disks work."""

import signal
import subprocess
from contextlib import contextmanager
from functools import partial
from urllib.request import urlopen

import pytest
from waiting import eventually

from raftkit_core.errors import RaftError, Unreachable
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client
from repository.docs.page_programs import command
from repository.docs.test_docs_python import PYTHON, saved_files

pytestmark = pytest.mark.slow

(PROGRAM,) = [text for where, text in PYTHON if "embedding.md" in where and "group=group" in text]
ALONE_ON_DISKS_THAT_CAN_FAIL = """
import errno, os, pathlib
from raftkit_core.storage.segments import store

def sync_unless_broken(descriptor, sync=store.sync_data):
    for marker in pathlib.Path().glob("*.broken"):
        for segment in pathlib.Path("groups/n1", marker.stem, "log").iterdir():
            if os.path.samestat(os.fstat(descriptor), segment.stat()):
                raise OSError(errno.EIO, "the disk has failed")
    sync(descriptor)

store.sync_data = sync_unless_broken
MEMBERS, Inventory = {{"n1": Node({url!r})}}, "kv"
asyncio.run("""


class Host:
    def __init__(self, folder):
        self.folder = folder
        (self.url,) = free_urls(1)
        (folder / "inventory.py").write_text(saved_files()["inventory.py"])

    @contextmanager
    def running(self):
        program = PROGRAM.replace("\nasyncio.run(", ALONE_ON_DISKS_THAT_CAN_FAIL.format(url=self.url))
        words, options = command(program, self.folder, "n1")
        with (self.folder / "output").open("w") as file, subprocess.Popen(words, stderr=file, **options) as process:
            try:
                yield process
            finally:
                process.kill()

    def output(self):
        return (self.folder / "output").read_text()

    def get(self, route):
        with urlopen(f"{self.url}/{route}", timeout=60) as response:
            return response.read()

    async def write(self, group, timeout=60):
        async with Client([self.url], group=group, timeout=timeout) as client:
            return await client.kv_put("key", b"value")

    async def until_serving(self, *groups):
        for group in groups:
            await eventually(partial(self.write, group), ignoring=Unreachable)

    async def break_disk(self, group):
        (self.folder / f"{group}.broken").touch()
        with pytest.raises(RaftError):
            await self.write(group, timeout=0.5)
        await eventually(lambda: f"group {group} has stopped" in self.output())


@pytest.mark.thorough
async def test_a_failed_disk_stops_only_its_group_and_the_last_one_ends_the_program(tmp_path):
    host = Host(tmp_path)
    with host.running() as process:
        await host.until_serving("east", "west")
        await host.break_disk("east")
        await host.write("west")
        for route in "livez", "readyz", "metrics":
            assert b'"east"' not in host.get(route)
        await host.break_disk("west")
        assert process.wait(60) == 1
    assert host.output().endswith("all groups have stopped\n")


@pytest.mark.parametrize(
    "serving", [["west"], pytest.param(["east", "west"], marks=pytest.mark.thorough)], ids="+".join
)
@pytest.mark.thorough
async def test_the_groups_that_can_start_serve_until_sigterm(tmp_path, serving):
    host = Host(tmp_path)
    if "east" not in serving:
        (tmp_path / "groups/n1").mkdir(parents=True)
        (tmp_path / "groups/n1/east").write_text("not a folder")
    with host.running() as process:
        await host.until_serving(*serving)
        before = host.output()
        assert ("group east has stopped" in before) == ("east" not in serving)
        process.terminate()
        assert process.wait(60) == -signal.SIGTERM
    assert host.output().count("Traceback") == before.count("Traceback")
