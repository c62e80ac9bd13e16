"""``raftkit autopilot``, ``cluster init --discover``, and what the other subcommands say about autopilot."""

import os
import shlex
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftkit_core.errors import OutcomeUnknown, Unreachable
from raftkit_core.types.autopilot import (
    MANAGED_TAG,
    Applicant,
    AutopilotPolicy,
    AutopilotStatus,
    DiscoveredNode,
    MemberHealth,
)
from raftkit_core.types.membership import Node

DISCOVER = ("cluster", "init", "--discover", "fake://db", "--expect", "3")


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkit_cli.remote.discovery.DISCOVERY_POLL_S", 0.001)
    monkeypatch.setattr("raftkit_cli.subcommands.autopilot.AUTOPILOT_POLL_S", 0.001)


def found(node_id: str, peer: str | None = None, tags: dict[str, str] | None = None, **fields: Any) -> DiscoveredNode:
    node = Node(peer or f"fake://{node_id}", tags=tags or {})
    return DiscoveredNode(**{"address": node.peer, "id": node_id, "node": node, **fields})


def turn_on(cluster: Any, **fields: Any) -> None:
    cluster.autopilot = AutopilotStatus(**{"leader": "n2", "policy": AutopilotPolicy(), **fields})


THREE = [found("n1"), found("n2", tags={"zone": "b"}), found("n3")]
SILENT = DiscoveredNode(address="fake://n4", error="connection refused")


@pytest.mark.slow
def test_set_keeps_the_settings_that_are_not_given(raftkit: Any, cluster: Any) -> None:
    raftkit.json("autopilot", "set", "--admit", "db-*", "--admit", "x", "--replace-after", "90s")
    shown = raftkit("autopilot", "set", "--voters", "5").stdout
    assert cluster.autopilot.policy == AutopilotPolicy(5, ("db-*", "x"), replace_after_ms=90_000)
    assert "--voters 5 --admit 'db-*' --admit x --stable-after 10s --replace-after 90s --forget-after 24h" in shown
    assert raftkit.json("autopilot", "set", "--admit", "")["data"]["policy"]["admit"] == []


@pytest.mark.parametrize("words", [["set", "--voters", "7"], ["off"]])
def test_a_dry_run_changes_nothing(raftkit: Any, cluster: Any, words: list[str]) -> None:
    turn_on(cluster)
    assert "nothing was changed" in raftkit("autopilot", *words, "--dry-run").stdout
    assert cluster.autopilot.policy == AutopilotPolicy()
    raftkit.json("autopilot", *words)
    assert cluster.autopilot.policy != AutopilotPolicy()


@pytest.mark.parametrize("words", [["--voters", "4"], ["--replace-after", "10ms"], ["--forget-after", "2s"]])
def test_an_invalid_policy_names_its_option(raftkit: Any, cluster: Any, words: list[str]) -> None:
    assert words[0] in raftkit.json("autopilot", "set", *words, code=2)["error"]["message"]
    assert cluster.autopilot.policy is None


def test_show_says_what_blocks_and_who_is_refused(raftkit: Any, cluster: Any) -> None:
    dead = MemberHealth(id="n3", voter=True, managed=True, zone="c", state="dead", leaving=False, silent_ms=61_000)
    refused = Applicant(id="x", peer="fake://x", refusal="no pattern")
    turn_on(cluster, blocked="no standby", critical_zone="a", members=[dead], applicants=[refused], barred=["n9"])
    lines = [" ".join(line.split()) for line in raftkit("autopilot", "show").stdout.splitlines()]
    assert lines[0] == "autopilot: waiting: no standby; losing zone a would cost the quorum"
    assert lines[3:5] == ["n3 voter c dead (61.0 s) yes", "x at fake://x is refused: no pattern"]
    assert lines[5].startswith("barred: n9")
    assert "no standby" in raftkit.json("autopilot", "show", "--wait", "5ms", code=124)["error"]["message"]
    turn_on(cluster, applicants=[refused])
    raftkit.json("autopilot", "show", "--wait", "5ms")
    raftkit("autopilot", "off")
    raftkit.json("autopilot", "show", "--wait", "5ms", code=9)


def test_discover_waits_for_exactly_the_expected_nodes(raftkit: Any, cluster: Any) -> None:
    twice = found("n1", address="fake://[::1]")
    cluster.discovered = [THREE[:2], [*THREE, SILENT], [*THREE, twice]]
    done = raftkit(*DISCOVER, endpoint=None)
    assert done.exit_code == 0
    assert done.stderr.count("waiting: found") == 2
    assert cluster.initialized == {each.id: each.node for each in THREE}
    assert cluster.endpoints[-1] == ["fake://db"]


@pytest.mark.parametrize(
    ("nodes", "code", "reason"),
    [
        (THREE[:2], 124, "found 2 of 3 nodes (n1, n2)"),
        ([*THREE, SILENT], 124, "fake://n4: connection refused"),
        ([*THREE[:2], found("n3", trace="n3 belongs to cluster c")], 8, "n3 belongs to cluster c"),
        ([*THREE, found("n4", trace="n4 belongs to cluster c", error="another name")], 8, "n4 belongs to cluster c"),
        ([*THREE, found("n4")], 9, "found 4 nodes (n1, n2, n3, n4), but --expect is 3"),
        ([*THREE, found("n3", "fake://other")], 9, "two nodes have the id n3"),
        ([*THREE[:2], found("n3", tags={"vote": "never"})], 9, "vote=never"),
    ],
)
def test_discover_begins_no_cluster_in_doubt(raftkit: Any, cluster: Any, nodes: Any, code: int, reason: str) -> None:
    cluster.discovered = [nodes]
    assert reason in raftkit.json(*DISCOVER, "--wait", "5ms", code=code)["error"]["message"]
    assert cluster.initialized is None


def test_discover_begins_anew_only_if_the_initialization_had_no_effect(raftkit: Any, cluster: Any) -> None:
    unsent = Unreachable("no node answers: fake://db (timed out)", outcome="not_applied")
    cluster.discovered, cluster.initialize_failures = [THREE], [OutcomeUnknown("the response was lost")]
    assert raftkit(*DISCOVER).exit_code != 0
    cluster.refusals["initialize"] = unsent
    assert "(timed out)" in raftkit.json(*DISCOVER, "--wait", "5ms", code=124)["error"]["message"]
    assert cluster.initialized is None
    cluster.refusals.clear()
    cluster.discovered, cluster.initialize_failures = [THREE, [*THREE[:2], found("n4")]], [unsent]
    done = raftkit(*DISCOVER)
    assert (done.exit_code, list(cluster.initialized)) == (0, ["n1", "n2", "n4"])
    assert "waiting: no node answers" in done.stderr


@pytest.mark.parametrize(
    "words", [[], DISCOVER[2:4], ["n1=fake://n1", "--expect", "1"], ["n1=fake://n1", *DISCOVER[2:]]]
)
def test_init_takes_a_list_or_discovers(raftkit: Any, words: list[str]) -> None:
    raftkit.json("cluster", "init", *words, code=2)


@pytest.mark.skipif(os.name != "posix", reason="needs /dev/fd")
def test_a_token_from_a_pipe_serves_all_requests_of_a_command(raftkit: Any, cluster: Any) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"secret\n")
    os.close(writing)
    try:
        raftkit.json("--token-file", f"/dev/fd/{reading}", "autopilot", "set")
    finally:
        os.close(reading)
    assert [options["token"] for options in cluster.options] == ["secret", "secret"]


def test_status_shows_the_next_step_and_a_missed_goal(raftkit: Any, cluster: Any) -> None:
    assert "autopilot" not in raftkit("status").stdout
    turn_on(cluster, policy=AutopilotPolicy(5), next_step="promote n4, n5", is_goal_met=False)
    assert "autopilot: the next step is to promote n4, n5\n" in raftkit("status").stdout
    data = raftkit.json("health", code=5)["error"]
    assert data["message"].endswith("the goal is 5 voters")


@pytest.mark.parametrize(
    ("is_on", "tags", "state"), [(True, {}, "healthy"), (True, {"vote": "never"}, "degraded"), (False, {}, "degraded")]
)
def test_an_absent_standby_is_no_trouble(raftkit: Any, cluster: Any, is_on: bool, tags: Any, state: str) -> None:
    if is_on:
        turn_on(cluster)
    cluster.members["n4"] = (Node("fake://n4", store_id="5" * 32, tags={MANAGED_TAG: "true", **tags}), False)
    cluster.down.add("n4")
    assert raftkit.json("status")["data"]["state"] == state
    assert ("start n4" in raftkit("status").stderr) == (state == "degraded")


def test_status_advises_a_rejoin_only_if_autopilot_does_not_do_it(raftkit: Any, cluster: Any) -> None:
    cluster.bind()
    cluster.store_ids["n3"] = "6" * 32
    turn_on(cluster)
    assert "member rejoin n3" in raftkit("status").stderr
    cluster.autopilot = replace(cluster.autopilot, applicants=[Applicant(id="n3", peer="fake://n3")])
    shown = raftkit("status")
    assert "n3 lost its store and is joining again" in shown.stdout
    assert "member rejoin" not in shown.output


def test_member_commands_mention_bars_and_the_goal(raftkit: Any, cluster: Any) -> None:
    assert "bars" not in raftkit("member", "remove", "n3", "--dry-run").stderr
    turn_on(cluster, barred=["n4"])
    notes = raftkit("member", "remove", "n3", "--dry-run").stderr
    assert "removing n3 bars its id" in notes
    assert "autopilot will return to 3 voters" in notes
    assert "lifts the bar" in raftkit("member", "add", "n4", "fake://n4", "--dry-run").stderr


def test_show_waits_for_a_named_node(raftkit: Any, cluster: Any) -> None:
    words = ("autopilot", "show", "--wait", "5ms", "--node", "n5")
    n5 = MemberHealth(id="n5", voter=False, managed=True, zone=None, state="healthy", leaving=False, silent_ms=0)
    for fields, reason in (
        ({}, "n5 has not asked to join"),
        ({"applicants": [Applicant(id="n5", peer="fake://n5", refusal="no pattern")]}, "n5 is refused: no pattern"),
        ({"members": [replace(n5, state="dead")]}, "n5 is dead"),
        ({"members": [replace(n5, silent_ms=60_000)]}, "n5 has not answered since the wait began"),
        ({"members": [replace(n5, leaving=True)]}, "n5 is leaving"),
    ):
        turn_on(cluster, **fields)
        assert raftkit.json(*words, code=124)["error"]["message"].endswith(reason)
    turn_on(cluster, members=[replace(n5, tags={"vote": "never"})])
    assert "vote=never" in raftkit(*words).stdout
    raftkit.json("autopilot", "show", "--node", "n5", code=2)


def test_off_prints_the_command_that_restores_the_policy(raftkit: Any, cluster: Any) -> None:
    raftkit.json("autopilot", "set", "--voters", "5", "--admit", "n4,n[5,6]", "--replace-after", "1h30m")
    policy = AutopilotPolicy(5, ("n4", "n[5,6]"), replace_after_ms=5_400_000)
    assert cluster.autopilot.policy == policy
    raftkit.json(*shlex.split(raftkit("autopilot", "off").stderr.partition(": raftkit ")[2]))
    assert cluster.autopilot.policy == policy


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["on"], "Did you mean 'set'?"),
        (["status"], "Did you mean 'show'?"),
        (["set", "--forget-after", "2s"], "--forget-after (2s) must not be less than --replace-after (1m)"),
    ],
)
def test_a_wrong_command_says_what_is_meant(raftkit: Any, cluster: Any, words: list[str], message: str) -> None:
    assert message in raftkit.json("autopilot", *words, code=2)["error"]["message"]


def test_status_names_refused_nodes_and_member_commands_know_of_autopilot(raftkit: Any, cluster: Any) -> None:
    turn_on(cluster, applicants=[Applicant(id="x", peer="fake://x", refusal="no pattern")])
    assert "x at fake://x is refused: no pattern\n" in raftkit("status").stdout
    assert "autopilot promotes it" in raftkit("member", "add", "n4", "fake://n4", "--no-wait").stdout
    cluster.members["n4"] = (Node("fake://n4", tags={"zone": "c"}), False)
    assert "zone=c" in raftkit("member", "list", "-v").stdout


def test_discover_says_how_to_use_the_ca_of_the_context(raftkit: Any, cluster: Any) -> None:
    Path("ca.pem").touch()
    raftkit.json("context", "set", "prod", "-e", "fake://n1", "--cacert", "ca.pem")
    cluster.refusals["discover"] = Unreachable("its certificate is not trusted", hint="name it: --cacert FILE")
    assert "--context prod" in raftkit(*DISCOVER, "--wait", "5ms", endpoint=None).stderr
