"""A change of members or of the set-up finishes when it is repeated."""

import hashlib
import itertools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import asdict
from on_ports import command, on_ports

from raftkit_cli.remote.member_changes import MemberChanges
from raftkit_core import Config, errors
from raftkit_core.config_file import NODE_KEYS_OF_CONFIG, load_node_file
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.security import Security
from raftkit_http.protocol.tls import TlsContexts


def test_member_add_succeeds_only_if_exactly_that_member_exists(raftkit, cluster):
    cluster.bind()
    raftkit.json("member", "add", "n3", "fake://n3", "--voter")
    assert "a member already, at" in raftkit("member", "add", "n3", "fake://other").stderr
    cluster.store_ids["n3"] = "6" * 32
    assert "with other data" in raftkit("member", "add", "n3", "fake://n3").stderr
    assert not {"add_learner", "change_membership"} & {name for name, _ in cluster.calls}


@pytest.mark.slow
@pytest.mark.real_io
async def test_member_rejoin_goes_on_after_it_has_removed_the_member(raftkit, tmp_path, monkeypatch):
    async def interrupted(*_, **__):
        raise errors.BadRequest("interrupted")

    async with on_ports(tmp_path) as cluster:
        await cluster.stop("n3")
        shutil.rmtree(cluster.folder("n3"))
        await cluster.write(1)
        await cluster.start("n3")
        words = "member", "rejoin", "n3", "--yes", "-e", cluster.address("n1")
        with monkeypatch.context() as patch:
            patch.setattr(MemberChanges, "add", interrupted)
            await command(raftkit, *words, code=2)
        await command(raftkit, *words)
        await cluster.has_all_keys("n3")
    assert not list(tmp_path.glob("config/rejoin*"))


@pytest.mark.slow
@pytest.mark.thorough
def test_node_init_finishes_after_an_interruption_at_any_rename(raftkit, monkeypatch):
    rename = os.replace
    for step in itertools.count():
        calls = itertools.count(-step)

        def interrupt(*paths, calls=calls):
            if next(calls) == 0:
                raise KeyboardInterrupt
            rename(*paths)

        monkeypatch.setattr(os, "replace", interrupt)
        words = "node", "init", "n1=127.0.0.1:1", "n2=127.0.0.1:2", "--out", str(step)
        if raftkit(*words, endpoint=None).exit_code == 0:
            break
        raftkit.json(*words, endpoint=None)
        secret = Path(f"{step}/ops.token").read_bytes().strip()
        for node_id in "n1", "n2":
            files = load_node_file(Path(f"{step}/{node_id}/raftkit.toml")).security
            assert hashlib.sha256(secret).hexdigest() in files.tokens.read_text()
            TlsContexts(files, "127.0.0.1")
    assert step > 10


@pytest.mark.process
def test_parallel_runs_of_certs_dev_make_one_ca():
    words = [sys.executable, "-m", "raftkit_cli", "--json", "certs", "dev"]
    runs = [subprocess.Popen([*words, f"n{number}"], stdout=subprocess.PIPE) for number in range(4)]
    assert sum(json.loads(run.communicate(timeout=60)[0])["data"]["ca_made"] for run in runs) == 1
    for name in (f"certs/n{number}" for number in range(4)):
        TlsContexts(Security(ca=Path("certs/ca.pem"), cert=Path(f"{name}.pem"), key=Path(f"{name}.key")), "127.0.0.1")


@pytest.mark.process
def test_local_up_takes_every_setting_and_forgets_those_that_fail(raftkit, tmp_path):
    settings = {
        name: value for name, value in asdict(Config()).items() if value is not None and name not in NODE_KEYS_OF_CONFIG
    }
    settings["snapshot_policy"] = "logs:5432"
    Path("all.toml").write_text(
        "[raft]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    )
    Path("bad.toml").write_text("[raft]\nmax_leases = 7\n")
    state = tmp_path / "local/cluster.json"
    (port,) = free_ports(1)
    try:
        raftkit.json("local", "up", "--nodes", "1", "--base-port", str(port), "-c", "all.toml", endpoint=None)
        assert json.loads(state.read_text())["raft"] == settings
        assert "5432" in raftkit("status", "--json", endpoint=None).stdout
        raftkit.json("local", "down", endpoint=None)
        assert "not remembered" in raftkit("local", "up", "-c", "bad.toml", "--wait", "1ms", endpoint=None).stderr
        assert json.loads(state.read_text())["raft"] == settings
    finally:
        raftkit("local", "down", endpoint=None)
