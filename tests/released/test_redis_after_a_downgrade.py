"""Earlier releases keep fewer numbers about ``redis-kv``. That must neither look like a loss nor give a wrong size."""

import subprocess
import sys
from urllib.parse import urlsplit

import pytest
import redis
from adapter_matrix import SERVERS

pytestmark = pytest.mark.released

PROGRAM = """
import sys
from raftkit_core import Config, Node, open_raft
settings = dict(data_dir="n1", config=Config(hold_levels=True), initial_cluster={"n1": Node("n1")})
with open_raft("n1", network="memory:", state_machine=sys.argv[1], **settings) as raft:
    for each in raft.kv_list(timeout=30):
        print(each.key, end="")
        raft.kv_delete(each.key)
    for key in sys.argv[2]:
        raft.kv_put(key, b"")
"""


@pytest.mark.parametrize("version", ["0.1.20"])
@pytest.mark.parametrize("server", SERVERS)
def test_both_releases_take_turns_on_one_state(old_python, make_adapters, tmp_path, server):
    url, before = make_adapters(f"{server}+redis-kv").machine(), ""
    for python, keys in zip([old_python, sys.executable] * 3, ["ab", "cde", "", "f", "gh", ""], strict=True):
        assert subprocess.check_output([python, "-c", PROGRAM, url, keys], cwd=tmp_path, text=True) == before
        before = keys


RESIZES = """
import asyncio, sys
from raftkit_core import Config, Node, open_raft
from raftkit_core.types.kv import Put

async def main(url, keys, size, measures):
    settings = dict(data_dir="n1", config=Config(hold_levels=True), initial_cluster={"n1": Node("n1")})
    async with open_raft("n1", network="memory:", state_machine=url, **settings) as raft:
        await raft.write_many([Put(f"{number:04}", bytes(int(size))) for number in range(int(keys))], timeout=60)
        while measures and (found := await raft.machine.measure_state_bytes()) is None:
            await asyncio.sleep(0.01)
        print(found if measures else "")

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("version", ["0.1.23"])
@pytest.mark.parametrize("server", SERVERS)
def test_the_size_is_exact_after_an_upgrade_and_after_a_downgrade(old_python, make_adapters, tmp_path, server):
    """The downgraded node changes only a value, so that every number of keys stays right."""

    def run(python, keys, size):
        words = [python, "-c", RESIZES, url, str(keys), str(size), "yes" * (python == sys.executable)]
        return subprocess.check_output(words, cwd=tmp_path, text=True, timeout=120)

    def stored_bytes():
        with redis.Redis("127.0.0.1", urlsplit(url).port) as client:
            [name] = client.keys("*:kv:data:*")
            return sum(len(key) + len(cell) + 32 for key, cell in client.hgetall(name).items())

    url = make_adapters(f"{server}+redis-kv").machine()
    run(old_python, 2500, 10)
    assert int(run(sys.executable, 1, 1000)) == stored_bytes() > 2500 * 14
    run(old_python, 1, 500_000)
    assert int(run(sys.executable, 0, 0)) == stored_bytes() > 500_000
