"""No release takes the folder of a node with a segment log for an empty one."""

import asyncio
import subprocess

import pytest
from segment_logs import files_in

from raftkit_core import open_raft
from raftkit_core.types.membership import Node

pytestmark = [pytest.mark.released, pytest.mark.timeout(600)]


@pytest.mark.parametrize("release", ["released_python", "python_0_1_9", "python_0_1_13", "python_0_1_14"])
def test_a_release_refuses_the_folder_and_leaves_it_as_it_is(release, request, tmp_path, monkeypatch):
    async def write():
        async with open_raft("n1", storage="segments:log", network="memory:old") as raft:  # in raftkit-data/n1
            await raft.initialize({"n1": Node("memory:old/n1")})
            await raft.kv_put("k", b"v")

    python = request.getfixturevalue(release)
    monkeypatch.chdir(tmp_path)
    asyncio.run(write())
    before = files_in(tmp_path)
    for storage, reason in (([], "a newer version wrote it"), (["--storage", "segments:log"], "'segments'")):
        for words in (["node", "run", "--network", "memory:old"], ["storage", "info"]):
            command = [python, "-m", "raftkit_cli", *words, "--id", "n1", *storage]
            ran = subprocess.run(command, capture_output=True, text=True, timeout=60)
            assert ran.returncode
            assert reason in ran.stderr, ran.stderr
    assert {path: content for path, content in files_in(tmp_path).items() if path.suffix != ".lock"} == {
        path: content for path, content in before.items() if path.suffix != ".lock"
    }
