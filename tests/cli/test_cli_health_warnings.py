"""``raftkit health`` warns of dangers on standard error, and its exit status keeps its meaning."""

import pytest
from msgspec.structs import replace

from raftkit_core.errors import LevelTooLow
from raftkit_core.types.autopilot import Applicant, AutopilotPolicy


def test_a_certificate_that_expires_on_any_member_is_a_warning(raftkit, cluster):
    plain = cluster.status
    cluster.status = lambda node: replace(plain(node), expiring_certificates=["certificate expires"] * (node == "n3"))
    done = raftkit("health", "--quiet")
    assert (done.exit_code, done.stderr) == (0, "Warning: n3's certificate expires: renew it\n")
    cluster.down.add("n1")
    assert raftkit.json("health", code=5)["data"]["warnings"] == ["n3's certificate expires: renew it"]


@pytest.mark.parametrize(("goal", "status", "warns"), [(None, 0, True), (5, 5, True), (3, 0, False)])
def test_a_refused_node_is_a_warning_unless_the_policy_has_its_voters(raftkit, cluster, goal, status, warns):
    applicants = [Applicant(id="n4", peer="fake://n4", refusal="no"), Applicant(id="n5", peer="fake://n5")]
    cluster.autopilot = replace(cluster.autopilot, policy=goal and AutopilotPolicy(goal), applicants=applicants)
    warnings = raftkit.json("health", code=status)["data"]["warnings"]
    assert warnings == ["the cluster has 3 voters, and refuses n4: no"] * warns


def test_a_release_without_autopilot_is_healthy_in_silence(raftkit, cluster):
    cluster.refusals["autopilot_status"] = LevelTooLow("the level has not risen")
    done = raftkit("health")
    assert (done.exit_code, done.stderr) == (0, "")


def test_a_token_that_expires_is_one_warning_for_all_members(raftkit, cluster):
    plain = cluster.status
    cluster.status = lambda node: replace(plain(node), expiring_tokens=["app expires"])
    done = raftkit("health", "--quiet")
    assert (done.exit_code, done.stderr) == (0, "Warning: the token app expires: rotate or revoke it\n")


def test_tokens_that_differ_are_a_warning(raftkit, cluster):
    plain = cluster.status
    cluster.status = lambda node: replace(plain(node), tokens_fingerprint=str(node == "n3"))
    done = raftkit("health", "--quiet")
    assert done.exit_code == 0
    assert done.stderr.startswith("Warning: the access tokens differ between n1+n2 and n3")


@pytest.mark.parametrize(("group", "option"), [("default", ""), ("east", " --group east")])
def test_a_failed_timer_is_a_warning(raftkit, cluster, group, option):
    plain = cluster.status
    cluster.status = lambda node: replace(plain(node), failed_timers=1, group=group)
    done = raftkit("health", "--quiet")
    assert (done.exit_code, done.stderr) == (0, f"Warning: 1 timer has failed: raftkit{option} call failed_timers\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codes", "minutes", "listed", "warns"),
    [
        (("new", "new", "old"), (16, 1, 900), "new on n1 n2, old on n3", True),
        (("new", "new", "old"), (14, 1, 900), "new on n1 n2, old on n3", False),
        (("newest", "new", "old"), (1, 16, 900), "newest on n1, new on n2, old on n3", True),
        (("new", "new", "new"), (16, 16, 900), "new on n1 n2 n3", False),
        (("new", "new", ""), (16, 16, 900), "new on n1 n2", False),
    ],
)
def test_code_that_differs_for_longer_than_a_deploy_is_a_warning(raftkit, cluster, codes, minutes, listed, warns):
    cluster.status = {
        node: replace(cluster.status(node), code=code, uptime_ms=60_000 * age)
        for node, code, age in zip(cluster.members, codes, minutes, strict=True)
    }.get
    assert f"code {listed}" in raftkit("status").stdout.splitlines()
    assert tuple(node["code"] for node in raftkit.json("status")["data"]["nodes"]) == codes
    assert [each.rpartition(": ")[2] for each in raftkit.json("health")["data"]["warnings"]] == [listed] * warns
