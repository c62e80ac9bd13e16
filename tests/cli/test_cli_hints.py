"""Following a hint that changes data, word for word, repairs the situation that caused it. Run with ``-m process``."""

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from real_cluster import RealCluster

from raftkit_core.testing.ports import free_urls

from .test_cli_last_resorts import NODES, in_default_folders, leader_of, soon

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RealCluster]:
    with in_default_folders(tmp_path) as cluster:
        yield cluster


def move(cluster: RealCluster) -> None:
    """Give all nodes new addresses for their next start."""
    for node, url in zip(cluster.nodes.values(), free_urls(len(cluster.nodes)), strict=True):
        node.listen = node.peer = url


def told(cluster: RealCluster, *words: str) -> str:
    """What a command says on stderr."""
    command = [sys.executable, "-m", "raftkit_cli", *words]
    done = subprocess.run(command, capture_output=True, text=True, cwd=cluster.folder, timeout=60, check=False)
    return done.stderr


def begin(cluster: RealCluster) -> None:
    cluster.start(*NODES)
    leader_of(cluster, "n1")
    cluster.at("n1", "kv", "put", "money", "100")


def has_the_data(cluster: RealCluster, node: str) -> bool:
    return bool(cluster.at(node, "kv", "get", "money")["value"] == "100")


def listed(cluster: RealCluster) -> dict[str, str]:
    """The members' addresses, as n1 knows them."""
    return {member["id"]: member["peer"] for member in cluster.at("n1", "member", "list")["members"]}


def test_hints_for_a_wiped_majority_lead_to_recovery_and_never_to_a_second_cluster(cluster: RealCluster) -> None:
    begin(cluster)
    cluster.kill("n1", "n2")
    for node in ("n1", "n2"):
        cluster.wipe(node)
        cluster.start(node)
    look = "at a node that has the data: raftkit -e URL status"
    soon(lambda: look in told(cluster, "-e", cluster.urls["n1"], "status"), "the first hint")
    assert "cluster init" not in told(cluster, "-e", cluster.urls["n1"], "status")
    members = [f"{node}={cluster.urls[node]}" for node in ("n1", "n2")]
    assert "must not bootstrap a cluster" in cluster.command("cluster", "init", *members, code=10)["message"]

    step = "if a majority lost its data for good: raftkit recover --choose"
    soon(lambda: step in told(cluster, "-e", cluster.urls["n3"], "status"), "the second hint")
    assert "on the host of n3: raftkit recover SOURCE" in told(cluster, "-e", cluster.urls["n3"], "recover", "--choose")
    cluster.kill("n3")
    after = told(cluster, "recover", f"n3={cluster.nodes['n3'].folder}", "--yes")
    assert "start n3 as before, and first" in after
    assert "raftkit member rejoin ID" in after
    cluster.start("n3")
    leader_of(cluster, "n3")
    for node in ("n1", "n2"):
        soon(lambda node=node: cluster.at("n3", "member", "rejoin", node), f"{node} to rejoin")
    cluster.kill("n3")
    soon(lambda: has_the_data(cluster, "n1"), "the others to serve the data")


def test_a_parked_node_and_a_damaged_one_rejoin_by_following_their_hints(cluster: RealCluster) -> None:
    cluster.nodes["n3"].storage = "sqlite:raft.db"
    begin(cluster)
    cluster.kill("n1")
    cluster.wipe("n1")
    cluster.start("n1")
    hint = "at a node that has the data: raftkit member rejoin n1"
    soon(lambda: hint in cluster.nodes["n1"].log.read_text(), "the hint in the log")
    soon(lambda: cluster.at("n2", "member", "rejoin", "n1", "--yes"), "n1 to rejoin")
    cluster.kill("n3")
    soon(lambda: has_the_data(cluster, "n1"), "n1 to count as a voter")

    file = cluster.nodes["n3"].folder / "raft.db"
    with closing(sqlite3.connect(file)) as database:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # moves all data into the main file
    content = file.read_bytes()
    position = content.rindex(b"money")
    file.write_bytes(content[:position] + b"honey" + content[position + 5 :])
    assert "then delete raft.db.lock" in cluster.command("storage", "verify", "--id", "n3", code=10)["hint"]
    file.with_name("raft.db.lock").unlink()  # as that hint says after a visit of the sqlite3 shell
    hint = cluster.command("storage", "verify", "--id", "n3", code=10)["hint"]
    assert hint.startswith("keep the files; if a majority of the others has the data, start n3 with an empty store")
    assert "raftkit node rejoin" in hint
    cluster.command("node", "rejoin", "--id", "n3", "--network", cluster.urls["n3"], "-e", cluster.urls["n1"], "--yes")
    cluster.start("n3")
    soon(lambda: cluster.at("n1", "member", "rejoin", "n3", "--yes"), "n3 to rejoin")
    cluster.kill("n1")
    soon(lambda: has_the_data(cluster, "n3"), "n3 to count as a voter")


def test_nodes_that_have_all_moved_find_each_other_by_following_their_hints(cluster: RealCluster) -> None:
    begin(cluster)
    cluster.kill(*NODES)
    move(cluster)
    cluster.start("n1")
    hint = "if all nodes have moved: raftkit storage set-addresses --help"
    soon(lambda: hint in told(cluster, "-e", cluster.urls["n1"], "status"), "the hint")
    cluster.kill("n1")
    members = [f"{node}={url}" for node, url in cluster.urls.items()]
    for node in NODES:
        cluster.command("storage", "set-addresses", *members, "--id", node)
    cluster.start(*NODES)
    leader_of(cluster, "n2")
    soon(lambda: has_the_data(cluster, "n2"), "the data")
    assert listed(cluster) == cluster.urls


def test_nodes_that_have_all_moved_find_each_other_by_their_initial_cluster(cluster: RealCluster) -> None:
    begin(cluster)
    cluster.kill(*NODES)
    move(cluster)
    cluster.start(*NODES)
    soon(lambda: listed(cluster) == cluster.urls, "the addresses in the log")
    assert has_the_data(cluster, "n2")


def test_a_moved_single_voter_gets_its_new_address_by_following_its_log(cluster: RealCluster) -> None:
    del cluster.nodes["n2"], cluster.nodes["n3"]
    cluster.start("n1")
    leader_of(cluster, "n1")
    cluster.at("n1", "kv", "put", "money", "100")
    cluster.kill("n1")
    move(cluster)
    cluster.start("n1", founders=())  # it would record the address of an initial cluster
    hint = f"raftkit member rejoin n1 --url {cluster.urls['n1']}"
    soon(lambda: hint in cluster.nodes["n1"].log.read_text(), "the hint in the log")
    leader_of(cluster, "n1")
    cluster.at("n1", *hint.split()[1:])
    assert cluster.at("n1", "member", "list")["members"][0]["peer"] == cluster.urls["n1"]
    assert has_the_data(cluster, "n1")
