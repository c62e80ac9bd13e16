"""Following a hint that changes data, word for word, repairs the situation that caused it. Run with ``-m process``."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from .test_cli_last_resorts import NODES, Site

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    yield made
    made.kill(*list(made._running))


def told(site: Site, *words: str) -> str:
    """What a command says on stderr."""
    command = [sys.executable, "-m", "raftkit_cli", *words]
    done = subprocess.run(
        command, capture_output=True, text=True, env=site._environment, cwd=site.folder, timeout=60, check=False
    )
    return done.stderr


def begin(site: Site) -> None:
    site.start(*NODES)
    site.leader("n1")
    site.at("n1", "kv", "put", "money", "100")


def has_the_data(site: Site, node: str) -> bool:
    return bool(site.at(node, "kv", "get", "money")["value"] == "100")


def listed(site: Site) -> dict[str, str]:
    """The members' addresses, as n1 knows them."""
    return {member["id"]: member["peer"] for member in site.at("n1", "member", "list")["members"]}


def test_hints_for_a_wiped_majority_lead_to_recovery_and_never_to_a_second_cluster(site: Site) -> None:
    begin(site)
    site.kill("n1", "n2")
    for node in ("n1", "n2"):
        site.wipe(node)
        site.start(node)
    look = "at a node that has the data: raftkit -e URL status"
    site.eventually(lambda: look in told(site, "-e", site.urls["n1"], "status"), "the first hint")
    assert "cluster init" not in told(site, "-e", site.urls["n1"], "status")
    members = [f"{node}={site.urls[node]}" for node in ("n1", "n2")]
    assert "must not bootstrap a cluster" in site("cluster", "init", *members, code=10)["message"]

    step = "if a majority lost its data for good: raftkit recover --choose"
    site.eventually(lambda: step in told(site, "-e", site.urls["n3"], "status"), "the second hint")
    assert "on the host of n3: raftkit recover SOURCE" in told(site, "-e", site.urls["n3"], "recover", "--choose")
    site.kill("n3")
    after = told(site, "recover", f"n3={site.data('n3')}", "--yes")
    assert "start n3 as before, and first" in after
    assert "raftkit member rejoin ID" in after
    site.start("n3")
    site.leader("n3")
    for node in ("n1", "n2"):
        site.eventually(lambda node=node: site.at("n3", "member", "rejoin", node), f"{node} to rejoin")
    site.kill("n3")
    site.eventually(lambda: has_the_data(site, "n1"), "the others to serve the data")


def test_a_parked_node_and_a_damaged_one_rejoin_by_following_their_hints(site: Site) -> None:
    begin(site)
    site.kill("n1")
    site.wipe("n1")
    site.start("n1")
    hint = "at a node that has the data: raftkit member rejoin n1"
    site.eventually(lambda: hint in site.log("n1"), "the hint in the log")
    site.eventually(lambda: site.at("n2", "member", "rejoin", "n1", "--yes"), "n1 to rejoin")
    site.kill("n3")
    site.eventually(lambda: has_the_data(site, "n1"), "n1 to count as a voter")

    file = site.data("n3") / "raft.db"
    with closing(sqlite3.connect(file)) as database:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # moves all data into the main file
    content = file.read_bytes()
    position = content.rindex(b"money")
    file.write_bytes(content[:position] + b"honey" + content[position + 5 :])
    assert "then delete raft.db.lock" in site("storage", "verify", "--id", "n3", code=10)["hint"]
    file.with_name("raft.db.lock").unlink()  # as that hint says after a visit of the sqlite3 shell
    hint = site("storage", "verify", "--id", "n3", code=10)["hint"]
    assert hint.startswith("keep the files; if a majority of the others has the data, start n3 with an empty store")
    assert "raftkit node rejoin" in hint
    site("node", "rejoin", "--id", "n3", "--network", site.urls["n3"], "-e", site.urls["n1"], "--yes")
    site.start("n3")
    site.eventually(lambda: site.at("n1", "member", "rejoin", "n3", "--yes"), "n3 to rejoin")
    site.kill("n1")
    site.eventually(lambda: has_the_data(site, "n3"), "n3 to count as a voter")


def test_nodes_that_have_all_moved_find_each_other_by_following_their_hints(site: Site) -> None:
    begin(site)
    site.kill(*NODES)
    site.urls = Site(site.folder).urls
    site.start("n1")
    hint = "if all nodes have moved: raftkit storage set-addresses --help"
    site.eventually(lambda: hint in told(site, "-e", site.urls["n1"], "status"), "the hint")
    site.kill("n1")
    members = [f"{node}={url}" for node, url in site.urls.items()]
    for node in NODES:
        site("storage", "set-addresses", *members, "--id", node)
    site.start(*NODES)
    site.leader("n2")
    site.eventually(lambda: has_the_data(site, "n2"), "the data")
    assert listed(site) == site.urls


def test_nodes_that_have_all_moved_find_each_other_by_their_initial_cluster(site: Site) -> None:
    begin(site)
    site.kill(*NODES)
    site.urls = Site(site.folder).urls
    site.start(*NODES)
    site.eventually(lambda: listed(site) == site.urls, "the addresses in the log")
    assert has_the_data(site, "n2")


def test_a_moved_single_voter_gets_its_new_address_by_following_its_log(site: Site) -> None:
    site.urls = {"n1": site.urls["n1"]}
    site.start("n1")
    site.leader("n1")
    site.at("n1", "kv", "put", "money", "100")
    site.kill("n1")
    site.urls = {"n1": Site(site.folder).urls["n1"]}
    site.start("n1")
    hint = f"raftkit member rejoin n1 --url {site.urls['n1']}"
    site.eventually(lambda: hint in site.log("n1"), "the hint in the log")
    site.leader("n1")
    site.at("n1", *hint.split()[1:])
    assert site.at("n1", "member", "list")["members"][0]["peer"] == site.urls["n1"]
    assert has_the_data(site, "n1")
