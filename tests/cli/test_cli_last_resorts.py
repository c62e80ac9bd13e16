"""Lost nodes and lost majorities with real processes, as in operate/members.md and operate/backup.md."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from real_cluster import RealCluster
from waiting import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

NODES = ("n1", "n2", "n3")


def soon(look: Callable[[], Any], what: str) -> Any:
    return until(look, what, 30, ignoring=AssertionError)


def rejoin(cluster: RealCluster, node: str, *words: str) -> None:
    """Rejoin ``node`` as soon as it responds."""
    soon(lambda: cluster.at("n1", "member", "rejoin", node, *words, "--yes"), f"{node} to rejoin")


def leader_of(cluster: RealCluster, asked: str = "n1") -> str:
    return soon(lambda: cluster.at(asked, "leader", "show")["leader"], "a leader")


def in_default_folders(folder: Path, machine: str = "kv") -> RealCluster:
    """Commands find the data of these nodes by ``--id`` alone."""
    return RealCluster(folder, machine=machine, folders={node: folder / "raftkit-data" / node for node in NODES})


@pytest.fixture(params=["kv", "sqlite-kv:kv.db"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RealCluster]:
    with in_default_folders(tmp_path, request.param) as cluster:
        yield cluster


def test_of_a_lost_majority_one_survivor_goes_on_and_the_others_rejoin(cluster: RealCluster) -> None:
    machine = ["--state-machine", cluster.nodes["n1"].machine]
    cluster.start(*NODES)
    leader_of(cluster)
    for number in range(20):
        cluster.at("n1", "kv", "put", f"k{number}", "v")
    cluster.kill(*NODES)

    # Two of three are gone for good. The third alone neither serves nor may be recovered while it runs.
    cluster.start("n1")
    soon(lambda: cluster.at("n1", "status"), "an answer")
    assert cluster.at("n1", "kv", "get", "k0", "--timeout", "2s", code=4)["code"] == "NO_QUORUM"
    refused = cluster.command("recover", "raftkit-data/n1", *machine, code=10)
    assert refused["code"] == "STORAGE_LOCKED"
    cluster.kill("n1")
    plan = cluster.command("recover", "raftkit-data/n1", *machine)
    assert (plan["applied"], plan["voters_not_looked_at"]) == (False, ["n2", "n3"])
    done = cluster.command("recover", "raftkit-data/n1", *machine, "--yes")
    assert Path(done["backup"]).exists()

    cluster.start("n1")
    assert leader_of(cluster) == "n1"
    assert cluster.at("n1", "kv", "get", "k19")["value"] == "v"
    cluster.at("n1", "kv", "put", "new", "1")
    assert cluster.at("n1", "status")["cluster_id"] == done["new_cluster_id"]

    # A lost node comes back with its old data. The recovered cluster refuses it, and n1 keeps serving.
    cluster.start("n2")
    refused = soon(
        lambda: cluster.at("n1", "member", "rejoin", "n2", "--url", cluster.urls["n2"], code=10), "a refusal"
    )
    assert "belongs to cluster" in refused["message"]
    voters = [member["id"] for member in cluster.at("n1", "member", "list")["members"] if member["voter"]]
    assert voters == ["n1"]
    cluster.kill("n2")

    for node in ("n2", "n3"):
        cluster.wipe(node)
        cluster.start(node)
        rejoin(cluster, node, "--url", cluster.urls[node])
    cluster.at("n3", "kv", "put", "after", "2")
    cluster.kill("n1")
    soon(lambda: cluster.at("n2", "kv", "get", "k0")["value"] == "v", "the others to serve")


@pytest.mark.claim("fault-D13")
def test_a_wiped_voter_is_parked_until_it_rejoins(cluster: RealCluster) -> None:
    cluster.start(*NODES)
    leader_of(cluster)
    for number in range(20):
        cluster.at("n1", "kv", "put", f"k{number}", "v")
    cluster.kill("n3")
    cluster.wipe("n3")
    cluster.start("n3")
    plan = soon(lambda: cluster.at("n1", "member", "rejoin", "n3", "--dry-run"), "an answer of n3")
    assert plan["steps"] == ["remove", "add", "promote"]
    rejoin(cluster, "n3")
    assert cluster.at("n1", "member", "rejoin", "n3")["steps"] == []
    voters = [member["id"] for member in cluster.at("n1", "member", "list")["members"] if member["voter"]]
    assert voters == ["n1", "n2", "n3"]
    cluster.kill("n2")
    soon(lambda: cluster.at("n3", "kv", "get", "k19")["value"] == "v", "n3 to count as a voter")


@pytest.mark.claim("fault-D12")
def test_a_restored_store_does_not_vote_until_it_has_rejoined(cluster: RealCluster) -> None:
    machine = ["--state-machine", cluster.nodes["n1"].machine]
    cluster.start(*NODES)
    leader_of(cluster)
    cluster.at("n1", "kv", "put", "early", "1")
    cluster.kill("n3")
    cluster.command("storage", "backup", "n3.backup", "--id", "n3", *machine)
    cluster.start("n3")
    cluster.at("n1", "kv", "put", "late", "2")
    cluster.kill("n3")
    cluster.wipe("n3")
    cluster.command("storage", "restore", "n3.backup", "--yes", *machine)
    cluster.start("n3")
    soon(lambda: "parked, needs to rejoin" in cluster.nodes["n3"].log.read_text(), "a parked node")
    rejoin(cluster, "n3")
    cluster.kill("n2")
    soon(lambda: cluster.at("n3", "kv", "get", "late")["value"] == "2", "n3 to count as a voter")


def test_a_migrated_node_goes_on_and_the_old_store_is_refused(cluster: RealCluster) -> None:
    cluster.start(*NODES)
    leader_of(cluster)
    cluster.at("n1", "kv", "put", "k", "v")
    cluster.kill("n3")
    cluster.command("storage", "migrate", "--id", "n3", "--from", "segments:log", "--to", "sqlite:moved.db", "--yes")
    cluster.start("n3")
    assert cluster.nodes["n3"].process.wait(20) == 10
    assert "--storage sqlite:moved.db" in cluster.nodes["n3"].log.read_text()


def test_a_saved_snapshot_begins_another_cluster(cluster: RealCluster) -> None:
    machine = ["--state-machine", cluster.nodes["n1"].machine]
    cluster.start("n1", "n2", "n3")
    leader_of(cluster)
    cluster.at("n1", "kv", "put", "k", "v")
    saved = cluster.at("n1", "snapshot", "save", "state.snapshot")
    assert cluster.command("snapshot", "inspect", "state.snapshot")["snapshot"]["sha256"] == saved["snapshot"]["sha256"]
    cluster.kill(*NODES)
    shutil.rmtree(cluster.folder / "raftkit-data")
    words = ["snapshot", "restore", "state.snapshot", "--id", "n1", "--network", cluster.urls["n1"], *machine]
    assert cluster.command(*words)["applied"] is False
    assert cluster.command(*words, "--yes")["cluster_id"] != saved["cluster_id"]
    cluster.start("n1")
    assert leader_of(cluster) == "n1"
    assert cluster.at("n1", "kv", "get", "k")["value"] == "v"
