"""0.1.20 does not keep the sizes of the keys of ``redis-kv``. That must not look like a loss."""

import subprocess
import sys

import pytest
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
