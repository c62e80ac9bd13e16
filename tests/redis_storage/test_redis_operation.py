"""What an operator of Redis sees: the server's load, error reports, ``doctor``, and ``appendfsync everysec``."""

import asyncio
import json
import traceback

import pytest
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import Node, open_raft
from raftkit_core.errors import StorageError
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.conformance.log_case import entry, read_all

PASSWORD = "made-up-for-this-test"


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes", [[6000] * 100, [10] * 1000, ([10] * 70 + [6000] * 30) * 2], ids=["large", "small", "mixed"]
)
async def test_the_server_copies_an_entry_about_once_when_the_log_is_read(start_redis, store_at, sizes):
    server = start_redis(slowlog_log_slower_than="0", slowlog_max_len="10000")
    written = [entry(1, index, bytes(size)) for index, size in enumerate(sizes)]
    async with store_at(server).opened() as log:
        await log.write(LogBatch(entries=written))
        assert await read_all(log, 0, len(sizes), 10_000) == written
    commands = [each[3] for each in server.command("SLOWLOG", "GET", 10_000)]
    copied = sum(sum(sizes[int(words[2]) : int(words[3]) + 1]) for words in commands if words[0] == b"LRANGE")
    assert sum(sizes) <= copied < 2.5 * sum(sizes)


def places_with_the_password(error):
    """Search the messages and the local variables of an error and its causes, as an error tracker collects them."""
    while error is not None:
        if PASSWORD in str(error):
            yield repr(error)
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if frame.f_globals is not globals():
                yield from ((frame.f_code, name) for name, value in frame.f_locals.items() if PASSWORD in repr(value))
        error = error.__cause__ or error.__context__


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["away", "wrong password", "no HELLO"])
def test_the_report_of_a_failed_connection_has_no_password(start_redis, tmp_path, fault):
    server = start_redis(rename_command="HELLO HI") if fault == "no HELLO" else start_redis(requirepass="another")
    if fault == "away":
        server.stop()
    address = f"127.0.0.1:{server.port}/0"
    (tmp_path / "password").write_text(PASSWORD)
    (tmp_path / "n1.toml").write_text(f'[storage]\nurl = "redis://:{PASSWORD}@{address}"')
    for options in (
        {"storage": f"redis://{address}?password_file={tmp_path / 'password'}"},
        {"storage": f"redis://:{PASSWORD}@{address}"},
        {"storage": "memory:", "state_machine": f"redis-kv://:{PASSWORD}@{address}"},
        {"config_file": tmp_path / "n1.toml"},
    ):
        with pytest.raises(StorageError) as failed:
            open_raft("n1", network="memory:report", data_dir=tmp_path / "n1", **options).result()
        assert list(places_with_the_password(failed.value)) == []


def doctor(*words):
    findings = json.loads(CliRunner().invoke(cli, ["doctor", *words, "--json"]).stdout)["data"]["findings"]
    (found,) = [each for each in findings if each["check"] == "redis"]
    return f"{found['level']}: {found['message']}"


def test_doctor_names_a_server_once_that_has_the_log_and_the_keys(start_redis):
    address = f"127.0.0.1:{start_redis().port}"
    for keys in (f"redis-kv://{address}/0", f"redis-kv://{address}/1?prefix=keys"):
        assert f"at redis://{address}: " in doctor("--storage", f"redis://{address}/0", "--state-machine", keys)


def test_doctor_checks_the_server_and_writes_nothing(start_redis, tmp_path):
    server = start_redis()
    url = f"redis://127.0.0.1:{server.port}/0"
    (tmp_path / "n1.toml").write_text(f'[storage]\nurl = "{url}"')
    assert doctor("-c", str(tmp_path / "n1.toml")).startswith("ok")
    server.command("CONFIG", "SET", "appendfsync", "no")
    assert doctor("--state-machine", url.replace("redis:", "redis-kv:")).startswith("error")
    assert "may lose acknowledged writes" in doctor("--storage", f"{url}?durability=relaxed")
    assert server.command("DBSIZE") == 0
    server.stop()
    assert doctor("--storage", url).startswith("warning: no connection")


@pytest.mark.slow
async def test_a_cluster_with_everysec_elects_a_leader_and_doctor_names_the_cost(start_redis, tmp_path):
    urls = {name: f"redis://127.0.0.1:{start_redis(appendfsync='everysec').port}/0" for name in ("n1", "n2", "n3")}
    finding = await asyncio.to_thread(doctor, "--storage", urls["n1"])
    if "would answer before data is on disk" in finding:
        pytest.skip("not applicable: this server has no WAITAOF that waits with appendfsync everysec")
    assert "waits up to a second" in finding
    options = {
        "network": "memory:everysec",
        "initial_cluster": {name: Node(f"memory:everysec/{name}") for name in urls},
    }
    nodes = await asyncio.gather(
        *(open_raft(name, storage=url, data_dir=tmp_path / name, **options) for name, url in urls.items())
    )
    try:
        await nodes[0].wait(60).any_leader()
        await nodes[0].kv_put("k", b"v", timeout=60)
        assert (await nodes[1].kv_get("k")).value == b"v"
    finally:
        await asyncio.gather(*(node.shutdown() for node in nodes))
