"""The folder of a local cluster keeps its settings, and a reused pid is not taken for a node."""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.cluster.layout import ClusterFolder, LocalCluster, default_dir, free_ports, is_port_free, tail
from raftkit_cli.cluster.process import NODE_COMMAND, send
from raftkit_cli.invocation.contexts import all_contexts, remember_local, save_context
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.node.settings import with_etcd_api
from raftkit_core.util.shell_words import shell_word
from raftkit_http import SyncClient


def make_folder(path: Path, ports: list[int] | None = None) -> ClusterFolder:
    plan = LocalCluster.plan(
        cluster="local",
        count=3,
        ports=ports or [7501, 7502, 7503],
        storage="sqlite:{id}.db",
        network="http",
        state_machine="kv",
    )
    return ClusterFolder(path, plan)


def test_the_state_file_round_trips(tmp_path: Path) -> None:
    folder = make_folder(tmp_path)
    folder.cluster.nodes[1].pid = 4711
    folder.save()
    loaded = ClusterFolder.load(tmp_path)
    assert loaded is not None
    assert loaded.cluster == folder.cluster
    assert ClusterFolder.load(tmp_path / "elsewhere") is None


def test_every_start_of_a_node_is_the_same_command(tmp_path: Path) -> None:
    folder = make_folder(tmp_path)
    assert folder.arguments(folder.cluster.nodes[1]) == [
        *("--id", "n2", "--data-dir", str(tmp_path / "n2" / "data"), "--storage", "sqlite:n2.db"),
        *("--network", "http://127.0.0.1:7502", "--cluster", "local", "--state-machine", "kv"),
        *("--initial-cluster", "n1=http://127.0.0.1:7501,n2=http://127.0.0.1:7502,n3=http://127.0.0.1:7503"),
    ]


def test_a_damaged_state_file_is_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"nodes": 3}')
    with pytest.raises(CliError, match="is not the state of a local cluster"):
        ClusterFolder.load(tmp_path)


def test_an_unknown_node_lists_the_known_ones(raftkit: Any, tmp_path: Path) -> None:
    make_folder(tmp_path / "local").save()
    document = raftkit.json("local", "kill", "n9", code=3, endpoint=None)
    assert document["error"]["message"] == "there is no node 'n9' here; known: n1, n2, n3"


def test_killing_what_does_not_run_says_how_to_start_it(raftkit: Any, tmp_path: Path) -> None:
    make_folder(tmp_path / "local").save()
    document = raftkit.json("local", "kill", "n2", code=8, endpoint=None)
    assert "raftkit local restart n2" in document["error"]["hint"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("states", "hint"),
    [
        ({"n3": "gone"}, "raftkit local restart n3"),
        ({"n3": "paused"}, "raftkit local resume n3"),
        ({"n2": "gone", "n3": "gone"}, "raftkit local up"),
        ({"n3": "running"}, "start n3"),
    ],
)
def test_the_hint_for_a_silent_local_node_fits_its_process(
    raftkit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, states: dict[str, str], hint: str
) -> None:
    make_folder(tmp_path / "local").save()
    save_context("local", endpoints=["fake://n1"], directory=tmp_path / "local")
    monkeypatch.setattr(ClusterFolder, "state", lambda _, node: states.get(node.id, "running"))
    raftkit.cluster.down = set(states)
    assert raftkit("status", endpoint=None).stderr.endswith(f"Try:   {hint}\n")
    assert f"Try:   {hint}   [" in raftkit("health").stderr, "-e names a node of the same cluster"
    assert "raftkit local" not in raftkit("--context", "local", "status", endpoint="fake://other").stderr


def test_the_hint_names_the_folder_of_another_local_cluster_and_survives_its_damage(
    raftkit: Any, tmp_path: Path
) -> None:
    folder = tmp_path / "my cluster"
    make_folder(folder).save()
    save_context("mine", endpoints=["fake://n1"], directory=folder)
    raftkit.cluster.down = {"n3"}
    assert raftkit.json("health", code=5)["error"]["hint"] == f"raftkit local restart n3 --dir {shell_word(folder)}"
    (folder / "cluster.json").write_text("{")
    assert raftkit.json("health", code=5)["error"]["hint"] == "start n3"


@pytest.mark.parametrize(
    "flags", [["--nodes", "5"], ["--base-port", "9000"], ["--storage", "memory:"], ["--cluster", "x"]]
)
def test_up_with_different_flags_is_refused(flags: list[str], raftkit: Any, tmp_path: Path) -> None:
    make_folder(tmp_path / "local").save()
    document = raftkit.json("local", "up", *flags, code=9, endpoint=None)
    assert flags[0] in document["error"]["message"]
    assert "--dir" in document["error"]["hint"]


def test_up_on_a_taken_port_starts_nothing_and_names_another(raftkit: Any, tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = raftkit("local", "up", "--base-port", str(port), endpoint=None)
    assert result.exit_code == 9, result.stderr
    assert f"127.0.0.1:{port}: the port is taken" in result.stderr
    assert "--base-port" in result.stderr.partition("Try:")[2]
    assert not (tmp_path / "local" / "cluster.json").exists()


def test_logs_show_the_end_of_each_file(raftkit: Any, tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "local")
    folder.save()
    log = folder.log_path(folder.cluster.nodes[0])
    log.parent.mkdir()
    log.write_text("\n".join(f"line {number}" for number in range(100)) + "\n")
    assert raftkit("local", "logs", "n1", "-n", "2", endpoint=None).stdout == "line 98\nline 99\n"
    assert tail(tmp_path / "absent", 5) == []


def test_free_ports_are_free_and_different() -> None:
    ports = free_ports(5)
    assert len(set(ports)) == 5
    assert all(is_port_free(port) for port in ports)


@pytest.fixture
def running(tmp_path: Path) -> Iterator[ClusterFolder]:
    """A cluster in which an idle process has the command line of n1."""
    folder = make_folder(tmp_path / "local")
    folder.save()
    node = folder.cluster.nodes[0]
    command = [sys.executable, "-c", "input('.')", *NODE_COMMAND, *folder.arguments(node)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=folder.path) as process:
        process.stdout.read(1)
        node.pid = process.pid
        folder.save()
        yield folder
        process.kill()


def test_a_pid_of_another_program_node_or_cluster_is_not_signalled(running, tmp_path):
    first, second, third = running.cluster.nodes
    other = make_folder(tmp_path / "other")
    other.cluster.nodes[0].pid, second.pid, third.pid = first.pid, first.pid, os.getpid()
    other.save()
    assert [running.state(each) for each in (first, second, third)] == ["running", "gone", "gone"]
    assert (other.stop_all(), running.stop(second), running.kill(third)) == ({"n1": "gone"}, "gone", False)
    assert running.stop(first) == "stopped"


def test_a_node_that_an_earlier_release_has_started_is_found(running):
    state = json.loads((running.path / "cluster.json").read_text())
    state["nodes"][0]["token"] = "Thu Dec 31 10:00:00 2026"
    (running.path / "cluster.json").write_text(json.dumps(state))
    assert ClusterFolder.load(running.path).stop_all() == {"n1": "stopped"}


@pytest.mark.needs("moving open files")
def test_a_node_is_found_after_its_folder_was_moved(running, tmp_path):
    assert ClusterFolder.load(running.path.rename(tmp_path / "moved")).stop_all() == {"n1": "stopped"}


@pytest.mark.needs("the state of a suspended process")
def test_paused_and_running_processes_are_distinguished_and_a_zombie_is_gone(running):
    node = running.cluster.nodes[0]
    process = running.process(node)
    for action, state in (("suspend", "paused"), ("resume", "running")):
        assert send(process, action)
        deadline = time.monotonic() + 10
        while running.state(node) != state:
            assert time.monotonic() < deadline
            time.sleep(0.01)
    assert running.kill(node)  # nobody reaps it yet
    assert not send(process, "terminate")


def test_the_etcd_api_is_remembered_and_passed_to_every_node(tmp_path: Path) -> None:
    folder = make_folder(tmp_path)
    folder.cluster.etcd_api = True
    folder.save()
    loaded = ClusterFolder.load(tmp_path)
    assert loaded is not None
    assert all("--etcd-api" in loaded.arguments(node) for node in loaded.cluster.nodes)


def test_the_etcd_api_cannot_be_added_while_nodes_run(raftkit: Any, running: ClusterFolder) -> None:
    document = raftkit.json("local", "up", "--etcd-api", code=9, endpoint=None)
    assert "raftkit local down" in document["error"]["hint"]


@pytest.mark.parametrize(
    ("network", "expected"),
    [
        ("http://127.0.0.1:7401", "http://127.0.0.1:7401?etcd_api=true"),
        ("https://n1?etcd_api=false&insecure=true", "https://n1?insecure=true&etcd_api=true"),
    ],
)
def test_the_flag_for_the_etcd_api_becomes_an_option_of_the_network(network: str, expected: str) -> None:
    assert with_etcd_api(network) == expected


def test_the_etcd_api_needs_the_http_network(raftkit: Any) -> None:
    document = raftkit.json("node", "run", "--id", "n1", "--network", "memory:", "--etcd-api", code=9, endpoint=None)
    assert document["error"]["message"] == "--etcd-api needs the network http or https, not memory"


def test_a_local_cluster_says_how_to_get_back_to_the_earlier_context(raftkit: Any, tmp_path: Path, capsys) -> None:
    save_context("prod", endpoints=["http://127.0.0.1:1"])
    folder = make_folder(tmp_path / "local")
    folder.save()
    remember_local(Invocation().out, "local", endpoints=folder.cluster.endpoints, directory=folder.path)
    assert "raftkit context use prod" in capsys.readouterr().err
    assert "raftkit context use prod" in raftkit("local", "down", endpoint=None).stderr


def test_a_local_cluster_leaves_the_users_own_context_of_its_name(raftkit: Any, tmp_path: Path) -> None:
    save_context("local", endpoints=["https://127.0.0.1:1"], token_file=tmp_path / "ops.token")
    own = all_contexts()[1]
    folder = make_folder(tmp_path / "local")
    folder.save()
    for _ in range(2):
        remember_local(Invocation().out, "local", endpoints=folder.cluster.endpoints, directory=folder.path)
        assert all_contexts()[0] == "local-2"
    assert raftkit("local", "down", endpoint=None).exit_code == 0
    assert all_contexts() == (None, own)


def test_a_plain_down_leaves_its_folder_as_the_default_until_another_cluster_starts(
    raftkit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTKIT_LOCAL_DIR")
    monkeypatch.setattr("raftkit_cli.cluster.layout.home_folder", lambda _: tmp_path)
    usual = tmp_path / "local"
    folder = make_folder(tmp_path / "trial")
    folder.save()

    def down(*words: str) -> str:
        save_context("local", endpoints=["fake://n1"], directory=folder.path)
        return str(raftkit("local", "down", *words, endpoint=None).stderr)

    assert down().endswith("Start again: raftkit local up\n")
    assert default_dir() == folder.path
    make_folder(usual).save()
    assert f"in {usual} has" in raftkit.json("local", "up", "--nodes", "5", code=9, endpoint=None)["error"]["message"]

    assert down("--dir", str(folder.path)).endswith(f"Start again: raftkit local up --dir {folder.path}\n")
    assert default_dir() == usual

    down()
    (folder.path / "cluster.json").unlink()
    assert default_dir() == usual


@pytest.mark.process
def test_a_start_that_times_out_says_that_commands_have_not_switched(raftkit: Any) -> None:
    words = ["local", "up", "--nodes", "1", "--base-port", str(free_ports(1)[0])]

    def time_out(*_, **__):
        raise CliError("NO_LEADER", "no leader serves", hint="wait")

    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftkit_cli.subcommands.local.wait_until_served", time_out)
            assert "Commands switch to this cluster only when" in raftkit(*words, endpoint=None).stderr
        assert raftkit(*words, endpoint=None).exit_code == 0
        assert raftkit("kv", "put", "a", "1", endpoint=None).exit_code == 0
    finally:
        raftkit("local", "down", endpoint=None)


@pytest.mark.process
def test_only_a_named_file_gives_settings_and_they_are_remembered(raftkit: Any) -> None:
    def run(line):
        return raftkit(*line.split(), endpoint=None)

    def limit():
        with SyncClient([f"http://127.0.0.1:{port}"]) as client:
            return client.status().settings["max_entry_bytes"]

    Path("raftkit.toml").write_text('[raft]\nmax_entry_bytes = "4MiB"\npre_vote = true\n')
    Path("wrong.toml").write_text("[raft]\nmax_entry_bytes = -1\n")
    (port,) = free_ports(1)
    try:
        assert run(f"local up --nodes 1 --base-port {port}").exit_code == 0
        assert "4MiB" not in limit()
        assert "wrong.toml" in run("local up -c wrong.toml").stderr
        assert "keep their old settings" in run("local up -c raftkit.toml").stderr
        assert "PYTHONPATH" not in run("local restart n1").stderr
        assert "4MiB" in limit()
        folder = ClusterFolder.load(default_dir())
        folder.cluster.python_path = ["earlier"]
        folder.save()
        assert "n1 uses PYTHONPATH=earlier" in run("local restart n1").stderr
    finally:
        run("local down")
