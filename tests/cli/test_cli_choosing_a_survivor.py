"""``raftkit recover --choose``: the best survivor among running and stopped nodes."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftkit_core import Config, Node, open_raft
from raftkit_core.clock import SystemClock
from raftkit_core.offline.store import write_log
from raftkit_core.plugins import load_plugins
from raftkit_core.storage.interface import LogBatch
from raftkit_core.system.commands import SetFoundWrong
from raftkit_core.system.machine import system_payload
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.entry import Entry
from raftkit_core.types.log_id import LogId


def run_with_logs(cluster: Any, wrong: str | None = None, **logs: str | None) -> None:
    """Only the nodes in ``logs`` run, without a leader. Each has that last log id; None stands for an empty node."""
    cluster.members |= {name: (Node(f"fake://{name}"), True) for name in ("n4", "n5")}
    cluster.leader, cluster.down, usual = None, set(cluster.members) - set(logs), cluster.status

    def status(node_id: str) -> Any:
        if logs.get(node_id) is None:
            return msgspec.structs.replace(usual(node_id), cluster_id=None, members=[], last_log_index=None)
        alarms = [Divergence(wrong, "digest", 1, 2, is_minority=True)] if wrong else []
        return msgspec.structs.replace(usual(node_id), last_log_id=logs[node_id], committed=1, diverged=alarms)

    cluster.status = status


def report(raftkit: Any, node_id: str) -> dict[str, Any]:
    """Write the report of a stopped node to ``ID.json``, and return what it says of the store."""
    done = raftkit("recover", f"raftkit-data/{node_id}", "--json")
    Path(f"{node_id}.json").write_text(done.stdout)
    found: dict[str, Any] = msgspec.json.decode(done.stdout).get("data", {"stores": [{}]})["stores"][0]
    return found


@pytest.mark.parametrize(
    ("n1", "n2"), [("T3-n1.999", "T10-n1.5"), ("T3-n1.999", "T3-n4.5"), ("T3-n1.99", "T3-n1.100")], ids=str
)
def test_running_nodes_are_compared_by_term_leader_and_index(raftkit: Any, cluster: Any, n1: str, n2: str) -> None:
    run_with_logs(cluster, n1=n2, n2=n1)
    done = raftkit("recover", "--choose", endpoint="fake://n2")
    assert (done.exit_code, done.stdout) == (0, "n1\n")
    assert "n3, n4, n5: not compared" in done.stderr


def test_an_emptied_node_hides_no_survivor(raftkit: Any, cluster: Any) -> None:
    run_with_logs(cluster, n1=None, n2="T3-n1.5", n3="T3-n1.6")
    data = raftkit.json("recover", "--choose", endpoint="fake://n1,fake://n2")["data"]
    assert (data["survivor"], data["voters_not_looked_at"]) == ("n3", ["n1", "n4", "n5"])


@pytest.mark.slow
@pytest.mark.parametrize(("ahead", "survivor"), [(-1, "n2"), (1, "n1")])
def test_a_stopped_node_is_compared_with_a_running_one(
    raftkit: Any, cluster: Any, keeper: Any, ahead: int, survivor: str
) -> None:
    keeper.make("n2")
    store = report(raftkit, "n2")
    cluster.cluster_id, last = store["cluster_id"], store["last"]
    run_with_logs(cluster, n1=f"T{last['term']}-{last['node']}.{last['index'] + ahead}")
    assert raftkit.json("recover", "--choose", "n2.json")["data"]["survivor"] == survivor
    cluster.cluster_id = "another"
    assert "different clusters" in raftkit("recover", "--choose", "n2.json").stderr


@pytest.mark.slow
def test_reports_give_the_survivor_that_the_stores_give(raftkit: Any, cluster: Any, keeper: Any) -> None:
    keeper.make("n1", "n2", "n3")
    cluster.down = {"n1", "n2", "n3"}
    for node_id in ("n1", "n2", "n9"):
        report(raftkit, node_id)
    lines = "".join(path.read_text() for path in Path().glob("n?.json"))
    done = raftkit("recover", "--choose", "-", stdin=lines)
    assert done.stdout.strip() == raftkit.json("recover", "raftkit-data/n1", "raftkit-data/n2")["data"]["survivor"]
    assert "there is no folder raftkit-data/n9" in done.stderr
    assert "n3: not compared" in done.stderr


def test_a_node_with_a_wrong_state_is_passed_over(raftkit: Any, cluster: Any) -> None:
    run_with_logs(cluster, wrong="n1", n1="T3-n1.9", n2="T3-n1.5")
    done = raftkit("recover", "--choose")
    assert done.stdout == "n2\n"
    assert "entries that it has and n2 lacks are lost" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "purges"), [("kv", False), ("kv", True), ("sqlite-kv:kv.db", True)])
@pytest.mark.thorough(unless="kv-False")
def test_a_stopped_node_with_a_wrong_state_is_passed_over(
    raftkit: Any, cluster: Any, keeper: Any, machine: str, purges: bool
) -> None:
    keeper.make("n1", "n2")
    cluster.down = set(cluster.members)
    n1, n2, recover = "raftkit-data/n1", "raftkit-data/n2", ["recover", "--state-machine", machine]
    before = raftkit.json("recover", n1, n2)["data"]["stores"]
    alarm = (before[1]["store_id"], Divergence("n2", "digest", 1, 2, is_minority=True))
    asyncio.run(_append("n2", SetFoundWrong(before[1]["cluster_id"], (alarm,)), machine, purges=purges))
    assert raftkit.json(*recover, n1, n2)["data"]["survivor"] == "n1", "although n2 has the longer log"
    reports = "".join(raftkit(*recover, source, "--json").stdout for source in (n1, n2))
    assert raftkit("recover", "--choose", "-", stdin=reports).stdout == "n1\n"
    assert "the state of n2 wrong; recover from another" in raftkit(*recover, n2).stderr


async def _append(node_id: str, command: SetFoundWrong, machine: str, *, purges: bool) -> None:
    """Append a committed entry to the log of a stopped node. With ``purges``, the node applies and then purges it."""
    folder, plugins = Path("raftkit-data", node_id), load_plugins()
    context = AdapterContext(node_id, clock=SystemClock(), data_dir=folder)
    log = plugins.log_storage("sqlite:raft.db", context)
    await log.open(context)
    last = (await log.read_state()).last_log_id
    (entry,) = await log.read(last.index, last.index + 1, 0)
    added = Entry(LogId(last.leader_id, last.index + 1), entry.time_ms, entry.kind, system_payload(command))
    await write_log(log, LogBatch(entries=[added], committed=added.log_id))
    await log.close()
    if purges:
        options = {"storage": "sqlite:raft.db", "network": "memory:alone", "state_machine": machine, "data_dir": folder}
        async with open_raft(
            node_id, config=Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1), **options
        ) as raft:
            raft.trigger().snapshot()
            await raft.wait(20).metrics(lambda metrics: metrics.purged == added.log_id, "a purge")


@pytest.mark.slow
def test_a_cluster_with_a_quorum_is_said_to_need_no_recovery(raftkit: Any, serving: Any) -> None:
    with serving() as url:
        raftkit("kv", "put", "a", "1", endpoint=url)
        data = raftkit.json("recover", "--choose", endpoint=url)["data"]
    assert (data["survivor"], data["leader"], data["nodes"][0]["last"]["node"]) == ("n1", "n1", "n1")


def test_a_node_of_an_older_release_is_not_left_out(raftkit: Any) -> None:
    error = raftkit.json("recover", "--choose", code=2)["error"]
    assert "does not say where its log ends" in error["message"]


@pytest.mark.parametrize("text", ["", "n1: ends at T1-n1.4", '{"schema": "raftkit.storage.info/1", "data": null}'])
def test_a_file_that_is_no_report_is_refused(raftkit: Any, text: str) -> None:
    Path("n1.json").write_text(text)
    error = raftkit.json("recover", "--choose", "n1.json", code=2)["error"]
    assert "n1.json is not a report" in error["message"]


def test_without_a_survivor_none_is_chosen(raftkit: Any, cluster: Any) -> None:
    run_with_logs(cluster, n1=None)
    done = raftkit("recover", "--choose")
    assert (done.exit_code != 0, done.stdout) == (True, "")
    assert "no survivor with a log" in done.stderr
