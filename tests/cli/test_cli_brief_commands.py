"""On Python 3.15 these commands import each module at its first use. Only a process of its own shows whether they still
work then, because in the process of the tests everything has been imported."""

import asyncio
import json
import secrets
import sys

import clean_commands
import pytest

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_ports

pytestmark = pytest.mark.real_io

PROGRAM = """
import atexit, sys
from raftkit_cli.main import main
atexit.register(lambda: print(getattr(sys, "get_lazy_imports", lambda: "normal")()))
main()
"""


@pytest.mark.skipif(sys.version_info < (3, 15), reason="not applicable: lazy imports came with Python 3.15")
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.slow
async def test_each_brief_command_works_in_a_process_of_its_own(tmp_path, scheme):
    async def raftkit(*words):
        line = sys.executable, "-c", PROGRAM, "--json", "-e", url, *access, *words
        variables = {"cwd": tmp_path, "seconds": 60, "RAFTKIT_CONFIG_DIR": str(tmp_path)}
        *answer, imports = (await asyncio.to_thread(clean_commands.run, *line, **variables)).splitlines()
        assert imports == "all"
        return json.loads("".join(answer))["data"]

    url, secret = f"{scheme}://127.0.0.1:{free_ports(1)[0]}", secrets.token_hex(32) if scheme == "https" else None
    (file := tmp_path / "secret").write_text(secret or "")
    file.chmod(0o600)
    access = ("--secret-file", file) if secret else ()
    async with open_raft(
        "n1", storage="memory:", network=url, secret=secret, initial_cluster={"n1": Node(url)}
    ) as raft:
        await raftkit("kv", "put", "k", "v")
        assert (await raft.kv_get("k")).value == b"v"
        assert (await raftkit("kv", "get", "k"))["value"] == "v"
        assert await raftkit("lease", "grant", "60s")
        assert await raftkit("session", "list") is not None
        assert (await raftkit("leader", "show"))["leader"] == "n1"
        assert (await raftkit("health"))["state"] == "healthy"
        assert (await raftkit("status"))["leader"] == "n1"
