"""What a server must offer: the rights of the ACL line in the package's README, and no further command."""

import re
from pathlib import Path

import pytest
import redis
from in_folders import in_folders
from msgspec.structs import replace

from raftkit_core.clock import SystemClock
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.keys import KeyRange, Range
from raftkit_redis import kv_machine, kv_scripts, plugin, scripts
from raftkit_redis.translate import translate

pytestmark = pytest.mark.slow

README = Path(__file__).parents[2] / "raftkit-redis" / "README.md"


def acl_line():
    (line,) = re.findall(r"```\n(ACL SETUSER .*?)```", README.read_text(encoding="utf-8"), re.DOTALL)
    return line


@pytest.fixture
def server(start_redis):
    """Has the README's user, whose keys have the prefix ``only``."""
    server = start_redis()
    words = acl_line().replace("PREFIX", "only").split()
    server.command(*(word for word in words if word != "+waitaof" or server.has_waitaof()))
    return server


@pytest.mark.claim("threat-T29")
async def test_a_node_needs_no_right_beyond_the_readme(server, tmp_path, monkeypatch):
    monkeypatch.setattr(kv_machine, "_LOAD_RECORDS", 1)
    place = f"n1:PASSWORD@127.0.0.1:{server.port}/2?prefix=only"
    async with in_folders(tmp_path, 1, storage=f"redis://{place}", state_machine=f"redis-kv://{place}") as cluster:
        raft = cluster.rafts["n1"]
        await cluster.write(5)
        view = raft.machine.snapshot()
        await raft.kv_put("leased", b"", ttl=60)
        server.command("CLIENT", "KILL", "USER", "n1")
        await raft.kv_delete("leased")
        await view.aclose()
        every = Range(KeyRange.of_prefix("k"))
        for query in (every, replace(every, count_only=True), replace(every, descending=True, limit=1)):
            assert (await raft.read(query)).count == 5
        assert (await raft.status(digest=True)).storage.size_bytes > 0
        assert await raft.machine.measure_state_bytes() > 0
        await cluster.snapshot(raft)
        await cluster.stop("n1")

        context = AdapterContext("n1", clock=SystemClock(), cluster="default", data_dir=cluster.folder("n1"))
        machine = plugin.make_kv_machine(AdapterUrl.parse(f"redis-kv://{place}"), context)
        assert await machine.erase_remote_data(context, dry_run=False)
        await cluster.start("n1")  # restores the snapshot
        await cluster.has_all_keys("n1")
    assert server.command("ACL", "LOG") == []  # it also has the refusals that a node tolerates


@pytest.mark.claim("threat-T29")
def test_the_readme_allows_every_command_of_every_script(server):
    """This includes the branches that no test runs."""
    sources = [each for module in (scripts, kv_scripts) for each in vars(module).values()]
    text = b"".join(each.source for each in sources if isinstance(each, scripts.Script)).decode()
    words = re.findall(r"'([A-Z]+)'", text)
    commands = {word.lower() for word in words} & {name.decode() for name in server.command("COMMAND LIST")}
    assert {"hset", "zcard", "hlen", "hstrlen"} <= commands
    allowed = {word[1:] for word in acl_line().split() if word.startswith("+")}
    for category in [each[1:] for each in allowed if each.startswith("@")]:
        allowed |= {name.decode() for name in server.command("ACL", "CAT", category)}
    assert commands <= allowed


def test_the_hint_for_a_missing_right_names_those_of_the_readme():
    hint = translate(redis.ResponseError("NOPERM"), location="", subject="log", verb="open").hint
    rights = re.compile(r"\+[@\w|]+")
    assert rights.findall(hint) == rights.findall(acl_line())


@pytest.mark.parametrize("how", ["removed", "forbidden"])
async def test_a_node_serves_without_memory_usage_and_reports_no_size_of_its_log(start_redis, tmp_path, how):
    server = start_redis(rename_command="MEMORY ") if how == "removed" else start_redis()
    if how == "forbidden":
        server.command("ACL", "SETUSER", "default", "-memory")
    place = f"127.0.0.1:{server.port}"
    async with in_folders(tmp_path, 1, storage=f"redis://{place}", state_machine=f"redis-kv://{place}") as cluster:
        await cluster.write(5)
        await cluster.stop("n1")
        raft = await cluster.start("n1")
        await cluster.has_all_keys("n1")
        assert await raft.machine.measure_state_bytes() > 0
        assert (await raft.status()).storage.size_bytes == 0
