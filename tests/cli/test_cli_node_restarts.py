"""``raftkit node run`` restarts a node that must rejoin within its process. The nodes are those of ``node init``."""

import signal
import subprocess
from contextlib import ExitStack

import pytest
from live_folders import delete_folder
from waiting import until

from raftkit_core.testing.ports import free_ports

from .test_cli_processes import Shell

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


def test_a_node_rejoins_on_request_and_after_a_deletion_without_a_new_process(tmp_path):
    shell = Shell(tmp_path)
    addresses = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    shell.json("node", "init", *(f"{name}={at}" for name, at in addresses.items()), "--autopilot", "--context", "prod")

    def log(node_id):
        return (tmp_path / f"{node_id}.log").read_text()

    def has_rejoined(node_id, times):
        until(lambda: log(node_id).count(" has restarted, ") == times, "the restart")
        until(lambda: not (tmp_path / node_id / "data/rejoining").exists(), "the rejoin")
        shell.json("autopilot", "show", "--wait", "50s", "--node", node_id)

    with ExitStack() as stack:
        processes = {}
        for name in addresses:
            output = stack.enter_context((tmp_path / f"{name}.log").open("wb"))
            words = shell.command("node", "run", "-c", f"{name}/raftkit.toml")
            process = subprocess.Popen(words, stdout=output, stderr=output, cwd=tmp_path, env=shell.environment)
            processes[name] = stack.enter_context(process)
            stack.callback(process.kill)
        seeds = ",".join(f"https://{at}" for at in addresses.values())
        shell.json("cluster", "init", "--discover", seeds, "--expect", "3")
        shell.json("autopilot", "set", "--admit", "n*", "--stable-after", "500ms", "--timeout", "50s")
        shell.json("kv", "put", "money", "100")
        node_id = shell.json("leader", "show")["data"]["leader"]

        # Another folder of contexts has no token.
        done = Shell(tmp_path / "machine")("node", "rejoin", "-c", f"../{node_id}/raftkit.toml", "--yes")
        print(done.stderr, done.stdout)
        assert done.returncode == 0
        assert f"{node_id} runs with an empty store" in done.stdout
        has_rejoined(node_id, 1)

        delete_folder(tmp_path / node_id / "data/log")
        has_rejoined(node_id, 2)
        assert sorted(path.name for path in (tmp_path / node_id / "data").glob("damaged-*")) == [
            "damaged-1",
            "damaged-2",
        ]
        at = ("--context", "prod", "-e", f"https://{addresses[node_id]}")
        assert shell.json(*at, "kv", "get", "money", "--consistency", "stale")["data"]["value"] == "100"

        processes[node_id].send_signal(signal.SIGHUP)
        until(lambda: "SIGHUP: reading" in log(node_id), "the reload")
        processes[node_id].terminate()
        assert processes[node_id].wait(60) == 0
    print(log(node_id))
    assert log(node_id).count(" ready: ") == 1
    assert log(node_id).count(" restarts, to set its data aside") == 2
    assert "Traceback" not in log(node_id)
    assert "fatal:" not in log(node_id)
