"""An overloaded cluster answers what it can, and refuses the rest."""

import itertools
from math import inf

import pytest
from seeding import seeds

import raftkit_http.client.retry
from raftkit_core.requests import host, query_queue
from raftkit_core.requests.forward_window import ForwardWindow
from raftkit_core.runtime import backlog
from raftkit_core.runtime.backlog import Backlog
from raftkit_core.sessions.retry import QueueProgress
from raftkit_core.types.condition import WriteCondition
from suites.client_simulation.overload.cases import marked, split
from suites.client_simulation.overload.rules import violations
from suites.client_simulation.overload.run import PATTERNS, run
from suites.client_simulation.overload.ways import WAYS

pytestmark = pytest.mark.slow

CASES = [
    *itertools.product(["apply", "disk", "link"], [way for way in WAYS if way != "impatient"], PATTERNS),
    # Between waves, what impatient callers have left behind is too little work to use the capacity.
    *itertools.product(["apply", "disk", "link"], ["impatient"], ["twice", "tenfold", "transfer"]),
    *itertools.product(["ranges"], ["embedded", "client", "follower", "etcd"], PATTERNS),
    *itertools.product(["reports"], ["embedded", "client", "retrying", "pinned", "http"], PATTERNS),
    *itertools.product(["class"], ["embedded", "retrying", "follower"], PATTERNS),
    *itertools.product(["uplink"], ["follower", "session", "pinned"], ["twice", "tenfold", "waves"]),
    *itertools.product(["followers"], ["embedded", "retrying"], ["twice", "tenfold"]),
]
IN_EVERY_RUN = {
    ("apply", "embedded", "tenfold"),
    ("apply", "retrying", "transfer"),
    ("disk", "http", "waves"),
    ("ranges", "etcd", "twice"),
    ("class", "follower", "twice"),
}
MUTANTS = {
    "log_has_no_limit": ((Backlog, "room", lambda self: (inf, inf)), "apply/client/twice", "capacity_is_used"),
    "late_write_is_appended": (
        (backlog, "longest_wait", lambda timeout, seconds: timeout),
        "disk/embedded/twice",
        "capacity_is_used",
    ),
    "timers_wait_in_line": ((host, "JobCondition", WriteCondition), "class/embedded/twice", "nothing_else_fails"),
    "refused_write_is_retried": (
        (raftkit_http.client.retry, "was_shed", lambda *_: False),
        "apply/retrying/twice",
        "load_is_not_multiplied",
    ),
    "queued_write_is_copied": (
        (QueueProgress, "answered", lambda *_: None),
        "apply/retrying/twice",
        "load_is_not_multiplied",
    ),
    "follower_has_no_window": ((ForwardWindow, "must_wait", False), "uplink/follower/twice", "capacity_is_used"),
    "queries_have_no_limit": ((query_queue, "RUNNING_QUERIES_MIN", inf), "reports/embedded/twice", "capacity_is_used"),
}
"""The patch of each mutant, a case, and the rule that must find the mutant in it."""
IN_A_RELEASE, OTHERS = split(CASES, IN_EVERY_RUN | {tuple(case.split("/")) for _, case, _ in MUTANTS.values()})


@pytest.mark.parametrize(("bottleneck", "way", "pattern"), marked(IN_A_RELEASE, IN_EVERY_RUN))
@pytest.mark.thorough
def test_the_rules_hold(bottleneck, way, pattern):
    assert violations(run(bottleneck, way, pattern)) == {}


@pytest.mark.thorough
@pytest.mark.parametrize("seed", seeds(1))
def test_the_rules_hold_in_the_other_cases(seed):
    case = OTHERS[seed % len(OTHERS)]
    assert violations(run(*case, seed)) == {}, case


@pytest.mark.thorough
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_found(name, monkeypatch):
    patch, case, rule = MUTANTS[name]
    monkeypatch.setattr(*patch)
    assert rule in violations(run(*case.split("/")))
