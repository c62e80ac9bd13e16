"""Short runs keep every rule and depend only on their seed. Each rule finds one falsified detail in their histories."""

import os
import subprocess
import sys
from copy import copy
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkit_core.errors import (
    BadCommand,
    Compacted,
    Diverged,
    LockLost,
    NotApplied,
    SerialReused,
    SessionExpired,
    Unreachable,
)
from raftkit_http.api.channels import Channel
from raftkit_http.client import channels
from raftkit_http.client.links import DirectLink, WebSocketLink
from suites.client_simulation import operations, planted, scenes
from suites.client_simulation.etcd_client import StreamEnded
from suites.client_simulation.plan import LeaderPlan, Plan
from suites.client_simulation.planted import PLANTED, recorded_seeds
from suites.client_simulation.rules import Violation, all_rules
from suites.client_simulation.rules.availability import SETTLING_SECONDS
from suites.client_simulation.run import judge, play
from suites.client_simulation.test_topics_and_pages import TopicPlan
from suites.client_simulation.workloads import feed


def short_run(seed):
    plan = Plan(seed)
    plan.expensive_limit = None
    plan.scenes = [scenes.rolling_restart, operations.rebuild] if plan.has_keys else [operations.take_over_address]
    return play(plan)


def shop_run():
    plan = LeaderPlan(1, only=[scenes.crash])
    plan.workloads.append(feed.mirror)
    plan.retrying_share = 1.0
    return play(plan)


def done(calls, **details):
    return [call for call in calls if call.ok and all(getattr(call, name) == details[name] for name in details)]


def falsifications_of_keys(history):
    """For each rule, a record and the attributes to change."""
    entry, grant = done(history.having("entry"), cluster=1)[0], done(history.having("issued"))[0]
    get = next(call for call in done(history.of("get")) if call.result and call.consistency != "stale")
    holds = [hold for hold in history.of("hold") if hold.lock == "lock"]
    fenced = [write for write in done(history.having("hold"), cluster=1) if write.hold.lock == "lock"]
    watch = max(history.watches, key=lambda each: (each.listing.cluster, len(each.events)))
    expired = next(each for each in history.of("lease") if each.put.cluster == 1 and done(each.reads))
    renewed = next(each for each in history.of("lease") if each.put.cluster == 1 and each.revoked)
    foreign = next(call for call in history.having("uses") if call.cluster != call.uses.cluster)
    at_the_end = {"called": history.ended, "returned": history.ended + 1}
    last_read = done(expired.reads)[-1]
    a_day_later = copy(last_read)
    a_day_later.called, a_day_later.result = history.ended + 86_400, replace(last_read.result, records=[0])
    stop = next(fault for fault in history.faults if fault.name == "graceful_stop")
    patient = next(user for user, options in history.options.items() if options["timeout"] >= 5)
    last_get = done(history.of("get"))[-1]
    failed = {"user": patient, "ok": False, "error": Unreachable()}
    after_the_stop = history.faults[0].ended + SETTLING_SECONDS + 0.01
    during_the_stop = dict.fromkeys(["called", "returned"], max(stop.ended, after_the_stop))
    return {
        "retries_are_recognised": (entry, {"error": SerialReused()}),
        "safe_calls_are_repeated_until_the_deadline": (last_get, failed | {"returned": last_get.called}),
        "orderly_stops_cost_no_error": (last_get, failed | during_the_stop),
        "nothing_fails_unexpectedly": (history, {"failures": ["a traceback"]}),
        "outcomes_are_true": (entry, {"ok": False, "error": NotApplied()}),
        "limits_are_as_stated": (entry, {"is_allowed": False}),
        "calls_outlast_the_failure_of_one_node": (get, {"user": "user1", "error": NotApplied(), **at_the_end}),
        "locks_outlast_the_failure_of_one_node": (holds[0], {"error": LockLost(), "returned": history.ended - 1}),
        "idle_watches_outlast_restarts": (watch, {"errors": [(history.ended + 60, Compacted())]}),
        "registers_are_linearizable": (get, {"result": replace(get.result, value=b"never written")}),
        "order_follows_real_time": (entry, at_the_end),
        "watches_are_never_silent": (watch, {"events": watch.events[:10]}),
        "watches_agree_with_writes_and_reads": (watch, {"events": watch.events[:1] + watch.events[20:]}),
        "gateway_watches_outlast_a_lost_quorum": (watch, {"errors": [(history.ended, StreamEnded())]}),
        "empty_nodes_do_not_answer": (last_read, {"result": replace(last_read.result, revision=0)}),
        "leases_never_expire_early": (expired, {"ttl": 60}),
        "long_leases_expire_on_time": (expired, {"ttl": 61, "reads": [a_day_later]}),
        "renewed_leases_survive": (renewed, {"revoked": None, "returned": history.ended}),
        "leases_expire": (last_read, {"called": history.ended, "result": replace(last_read.result, records=[0])}),
        "holders_do_not_overlap": (holds[-2], {"returned": history.ended}),
        "fencing_tokens_rise": (holds[-1], {"token": holds[-2].token}),
        "writes_of_holders_are_fenced": (fenced[-1], {"result": replace(fenced[-1].result, revision=1)}),
        "ids_are_issued_once": (done(history.having("issued"))[-1], {"issued": grant.issued}),
        "ids_of_other_clusters_are_refused": (foreign, {"ok": True}),
    }


def falsifications_of_the_class(history):
    stamp, wait, ack = done(history.of("stamp"))[-1], done(history.of("wait"))[0], done(history.of("ack"), result=True)
    *_, earlier, later = done(history.of("claim"), result=True)
    return {
        "clients_stay_with_their_cluster": (history.of("visit")[0], {"ok": True, "result": "another cluster's id"}),
        "refused_learner_is_no_member": (history.of("add")[0], {"error": NotApplied(), "members_afterwards": ["n4"]}),
        "free_locks_are_granted": (history.of("acquire")[0], {"lock": "never held", "returned": history.ended}),
        "cluster_time_never_runs_ahead": (stamp, {"result": stamp.result + 10_000}),
        "timers_are_never_early": (wait, {"seconds": 60}),
        "timers_fire_once_unless_cancelled": (done(history.of("rings"))[0], {"result": 2}),
        "waits_are_never_silent": (wait, {"seconds": 0, "returned": history.ended}),
        "claims_and_jobs_have_one_owner": (earlier, {"seconds": later.returned}),
        "jobs_are_acknowledged_once": (ack[-1], {"uses": ack[0].uses}),
    }


def falsifications_of_the_shop(history):
    order, books = done(history.of("place"))[-1], history.of("books")[-1]
    orders, money, _, most_runs = books.result
    retried = [call for call in done(history.of("place")) if call.user == "user1"][-1]
    export = history.having("followed_by")[0]
    return {
        "retried_writes_outlast_the_failure_of_one_node": (retried, {"ok": False, "error": SessionExpired()}),
        "orders_have_one_history": (order.result, {"code": "of another run"}),
        "books_are_balanced": (books, {"result": (orders, money + 1, [], most_runs)}),
        "only_damaged_nodes_diverge": (books, {"error": Diverged()}),
        "timers_outlast_deploys": (books, {"result": (orders, money, [0], most_runs)}),
        "orders_suit_every_release": (order, {"ok": False, "error": BadCommand("unknown parameter")}),
        "export_plus_feed_is_the_next_export": (export, {"followed_by": export.followed_by[3:]}),
        "leaders_waste_no_run": (history.runs[1], {"previous": ""}),
    }


def falsifications_of_topics(history):
    following = max(history.of("subscribe"), key=lambda each: len(each.messages))
    return {
        "subscribers_get_each_message_once_and_in_order": (following, {"messages": following.messages[::-1]}),
        "subscribers_catch_up_or_have_reason_to_fall_behind": (
            following,
            {"messages": [], "returned": following.start.returned},
        ),
        "pages_have_the_keys_that_exist": (done(history.of("list_files"))[-1], {"result": ["never set"]}),
    }


@pytest.mark.slow
@pytest.mark.thorough
def test_a_run_depends_only_on_its_seed():
    # Another process has other hashes of strings, and other addresses of objects.
    program = (
        "from suites.client_simulation.test_short_runs import *; print(short_run(4).digest(), shop_run().digest())"
    )
    environment = os.environ | {"PYTHONHASHSEED": "1", "PYTHONPATH": "support"}
    repeated = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[2], env=environment)
    assert [short_run(4).digest(), shop_run().digest()] == repeated.decode().split()


@pytest.mark.slow
@pytest.mark.thorough
def test_short_runs(monkeypatch):
    frames, send = [], DirectLink.send
    monkeypatch.setattr(DirectLink, "send", lambda link, frame: frames.append(frame) or send(link, frame))
    monkeypatch.delattr(WebSocketLink, "__init__")  # so that a fallback fails the run
    keys, workshop, shop = short_run(4), short_run(5), shop_run()
    assert keys.digest() != workshop.digest()
    assert keys.balanced
    assert keys.forgotten_connections + workshop.forgotten_connections
    for operation in b"writes", b"reads", b"/v1/places":
        assert sum(operation in frame[:30] for frame in frames) > 20, "clients use the direct connection"
    for query in b"length", b"books":
        assert any(b"reads" in frame[:30] and query in frame for frame in frames), "queries travel in frames"

    rules = {rule.__name__: rule for rule in all_rules()}
    for history, falsifications in (
        (keys, falsifications_of_keys),
        (workshop, falsifications_of_the_class),
        (shop, falsifications_of_the_shop),
        (play(TopicPlan(0, [scenes.crash])), falsifications_of_topics),
    ):
        assert judge(history)[0] == {}
        for name, (record, changes) in falsifications(history).items():
            with pytest.MonkeyPatch.context() as patch:
                for attribute, value in changes.items():
                    patch.setattr(record, attribute, value, raising=False)
                assert is_violated(rules.pop(name), history), name
    assert not rules, "each rule needs a falsification"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4, 5])
@pytest.mark.thorough
def test_short_runs_on_channels(monkeypatch, seed):
    def with_faults():
        plan = Plan(seed)
        plan.expensive_limit, plan.scenes = None, [scenes.crash, scenes.pause, scenes.partition]
        return play(plan, on_channels=True)

    monkeypatch.delattr(channels.WatchConnections, "own_request")  # so that a fallback fails the run
    violations, covered = judge(with_faults())
    assert violations == {}
    assert covered["waits for the time" if seed % 2 else "watched revisions"] > 2
    if seed % 2 == 0:
        put = Channel._put
        monkeypatch.setattr(Channel, "_put", lambda self, data: b"\nevent: delete" in data or put(self, data))
        assert any("watch" in rule for rule in judge(with_faults())[0])


def is_violated(rule, history):
    try:
        list(rule(history))
    except Violation:
        return True
    return False


@pytest.mark.parametrize(("finding", "verdict"), [(1, "seed 1\n"), (9, "--first 9\n"), (10, "NOT found")])
def test_a_bounded_search_replaces_a_stale_seed(monkeypatch, capsys, finding, verdict):
    monkeypatch.setattr(planted, "recorded_seeds", lambda: {"call_carries_defaults": [1]})
    monkeypatch.setattr(planted, "finds", lambda name, seed: seed == finding)
    assert planted.check_planted("call_carries_defaults") == (verdict != "NOT found")
    assert verdict in capsys.readouterr().out


def test_each_planted_fault_has_seeds_whose_plans_can_find_it():
    assert recorded_seeds().keys() == PLANTED.keys()
    for name, seeds in recorded_seeds().items():
        fault = PLANTED[name]
        assert {fault.can_occur(fault.make_plan(seed)) for seed in seeds} == {True}, f"run it with --record {name}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [776642361, 560867125, 750824112])
@pytest.mark.thorough
def test_a_write_that_a_deploy_has_held_up_is_repeated_until_its_deadline(seed):
    assert judge(play(LeaderPlan(seed)))[0] == {}
