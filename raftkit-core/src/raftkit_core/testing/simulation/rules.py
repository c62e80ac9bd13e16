"""The numbered rules that every simulated run must keep."""

import msgspec


class Rule(msgspec.Struct, frozen=True):
    """One safety or liveness rule. ``by`` lists where it is checked.

    The places are ``oracle`` (simulation of whole nodes), ``ring`` (simulation of bare Raft engines), ``history`` (the
    recorded client operations), ``ending`` (the recovery after the faults), or a test file.
    """

    id: str
    title: str
    by: tuple[str, ...]


def _rule(id: str, title: str, *by: str) -> Rule:
    return Rule(id, title, by)


_ALL_RULES = (
    _rule("S1", "a leader id belongs to one node; in single-term mode a term has one leader", "oracle", "ring"),
    _rule("S2", "a leader was elected by a quorum, and its own vote is durable", "oracle", "ring"),
    _rule("S3", "a durable vote never decreases; no node votes for a candidate with a shorter log", "oracle", "ring"),
    _rule("S4", "a vote is stored as granted only if its candidate won", "oracle", "ring"),
    _rule(
        "S5",
        "a leader commits only entries of its own term that are durable on a quorum of every configuration",
        "oracle",
        "ring",
    ),
    _rule("S6", "the committed entry at an index never changes, on any node", "oracle", "ring"),
    _rule("S7", "a new leader has all entries that lower leaders committed", "oracle", "ring"),
    _rule("S8", "a log id identifies one entry with one predecessor, on all nodes", "oracle", "ring"),
    _rule("S9", "a log has no gap, and its leader ids never decrease", "oracle", "ring"),
    _rule("S10", "a leader never truncates its log", "oracle", "ring"),
    _rule("S11", "entries are never truncated from the quorum that committed them, or once purged", "oracle", "ring"),
    _rule("S12", "state machines apply every entry once, in order, with equal results and states", "oracle", "ring"),
    _rule(
        "S13",
        "on disk: purged ≤ snapshot (or position of a durable state machine) ≤ committed ≤ last",
        "oracle",
        "ring",
    ),
    _rule("S14", "stored votes, commit indexes, snapshots and purges never decrease", "oracle", "ring"),
    _rule("S15", "a node acknowledges, promises and applies only what is durable", "oracle", "ring"),
    _rule("S16", "log storage gets one write at a time, in order", "tests/core/runtime/test_log_writer.py", "oracle"),
    _rule("S17", "acknowledged entries are removed only under a greater leader", "oracle", "ring"),
    _rule("S18", "memberships change one at a time, in steps that share a configuration", "oracle", "ring"),
    _rule("S19", "only voters campaign, and members that a candidate may need", "oracle", "ring"),
    _rule(
        "S20",
        "a leader that is not a voter is not counted, and steps down when its removal or demotion is committed",
        "ring",
    ),
    _rule("S21", "client histories are linearizable", "history", "ring"),
    _rule("S22", "at most one node holds a read lease at a time", "oracle", "ring"),
    _rule(
        "S23",
        "a write that failed for certain never takes effect; a successful one does once, even under a session",
        "oracle",
        "history",
    ),
    _rule("S24", "snapshots contain only committed entries and restore the same state on all nodes", "oracle", "ring"),
    _rule("S25", "only entries that a snapshot or a durable state machine covers are purged", "oracle"),
    _rule("S26", "a leader's match index is never above what the follower acknowledged", "oracle", "ring"),
    _rule(
        "S27",
        "unknown senders and invalid bytes change nothing",
        "tests/core/network/test_wire.py",
        "tests/core/network/test_memory_hub.py",
    ),
    _rule("S28", "a node sends nothing after a failed write, except that of a snapshot it builds", "oracle"),
    _rule(
        "S29",
        "queues are bounded, and a stopped node leaves no task",
        "oracle",
        "ending",
        "tests/core/runtime/test_hanging_adapters.py",
    ),
    _rule("S30", "one seed gives the same run in every process", "tests/kit/simulation/test_runtime_run.py"),
    _rule("S31", "a session does not end while its client may rely on it, or keeps it alive at the leader", "oracle"),
    _rule("S32", "if two processes run on one store and can reach each other, one stops", "oracle"),
    _rule("S33", "a level rises only if every member supports it and none is configured to hold it", "oracle"),
    _rule("S34", "locks are granted in order, within their limits, alike on every node", "oracle"),
    _rule("S35", "a lock has one holder at a time, and a counter with a fence loses no update", "oracle"),
    _rule("S36", "an evicted session is never renewed", "oracle"),
    _rule("S37", "a leader's deadline for a session, even an inherited one, is not before the client's", "oracle"),
    _rule("S40", "no alarm names a node whose state equals that of the majority", "oracle"),
    _rule("S50", "a timer fires at most once, and never after it was cancelled or undone; ids increase", "oracle"),
    _rule("S51", "timers fire in the order of their due times; neither they nor cluster time are early", "oracle"),
    _rule("S52", "the time that linearizable queries see is current and never goes back", "oracle"),
    _rule("S60", "key-value commands give the results and states that a simple model gives for the log", "oracle"),
    _rule(
        "S61",
        "a lease does not expire while it is relied on or kept alive, and is not denied while it exists",
        "oracle",
    ),
    _rule("S62", "a range is read from the state at its revision, which includes all acknowledged writes", "oracle"),
    _rule("S63", "a watch reports every change once, in order, with the new and the previous record", "oracle"),
    _rule("S70", "a node with join never bootstraps a cluster by itself", "oracle"),
    _rule("S71", "the store of a voter never changes, and a new store begins as a learner", "oracle"),
    _rule("S72", "autopilot makes one change at a time, and only with majorities and new voters that answer", "oracle"),
    _rule("S73", "silence alone never reduces the number of voters", "oracle"),
    _rule("S74", "no step of autopilot lowers the observed failure tolerance, except to reach a lower goal", "oracle"),
    _rule("S75", "no step starts while autopilot is off", "oracle"),
    _rule("S76", "autopilot deletes no node's data", "oracle"),
    _rule("S77", "autopilot promotes no node that was found wrong, was never right, hangs or is full", "oracle"),
    _rule("S78", "a node that was found wrong sends no snapshot", "oracle"),
    _rule("S79", "no right state is found wrong while most voters are right or known to be wrong", "oracle"),
    _rule("S80", "no committed entry is lost with data that is damaged or set aside", "oracle"),
    _rule("S81", "a node sends no damaged entry or snapshot", "oracle"),
    _rule("S82", "a running node does not stop for damage that it can rebuild from its memory", "oracle"),
    _rule("S83", "a repair that is counted leaves no damage that a start could meet", "oracle"),
    _rule("S84", "data is set aside only for damage or on request, and never during an unfinished rejoin", "oracle"),
    _rule("S85", "data is set aside only after a quorum without that node has stored a new entry", "oracle"),
    _rule("S86", "a store that follows a set-aside never bootstraps a cluster", "oracle"),
    _rule("S87", "a node that knows that its log is gone acknowledges nothing and grants no vote", "oracle"),
    _rule("S88", "the stores that are not to be set aside remain a quorum", "oracle"),
    _rule("S90", "a restore is whole or absent, as its caller is told, and every later leader has it", "oracle"),
    _rule("V1", "after the faults all members converge within 30 timeouts", "ending", "ring"),
    _rule("V2", "after the faults ten writes and ten reads succeed within 10 timeouts", "ending", "ring"),
    _rule("V3", "a random quorum converges and serves while the other nodes are down, mute or deaf", "ending", "ring"),
    _rule("V4", "members converge even without new writes", "ending"),
    _rule(
        "V5",
        "after a leader crash another node serves within 3 timeouts",
        "tests/kit/simulation/test_liveness_rules.py",
        "ring",
    ),
    _rule("V6", "a lagging member catches up during writes", "tests/kit/simulation/test_liveness_rules.py"),
    _rule(
        "V7", "a joint membership is left, and every change ends", "tests/kit/simulation/test_liveness_rules.py", "ring"
    ),
    _rule("V8", "a hanging follower delays no request", "tests/kit/simulation/test_liveness_rules.py"),
    _rule("V9", "a removed node does not block writes", "tests/kit/simulation/test_liveness_rules.py"),
    _rule(
        "V10",
        "every call and every run ends in time",
        "oracle",
        "ending",
        "ring",
        "tests/kit/simulation/test_liveness_rules.py",
    ),
    _rule("V11", "without faults there is only one election", "tests/kit/simulation/test_liveness_rules.py", "ring"),
    _rule("V12", "a quick restart causes at most one election", "tests/kit/simulation/test_liveness_rules.py"),
    _rule("V13", "a session ends after its client is gone", "ending"),
    _rule("V14", "a leader without a quorum steps down in time", "ring"),
    _rule("V15", "the level rises when every member runs a newer release", "ending"),
    _rule("V16", "after the faults, with all nodes back, a client gets every lock", "ending"),
    _rule("V17", "a majority elects a leader and commits, even if one of it missed the rejoin of the others", "ending"),
    _rule("V18", "despite a lasting fault of one voter, the others serve and keep their term", "ending", "ring"),
    _rule("V19", "narrow links, slow followers and uniformly slow nodes depose no leader", "ending", "ring"),
    _rule("V20", "every member names a node whose state differs within five seconds", "ending"),
    _rule("V21", "a node neither asks for pre-votes nor grants one while its last vote is not on its disk", "ring"),
    _rule("V30", "after the faults every timer fires", "oracle"),
    _rule("V31", "a cluster without timers and clients writes nothing", "oracle"),
    _rule("V32", "a watch of the time goes on in an idle cluster, even one that continues at another node", "oracle"),
    _rule("V40", "after the faults every lease that is not kept alive ends", "oracle"),
    _rule("V50", "with steady health and policy, autopilot reaches its goal and its steps end", "oracle"),
    _rule("V60", "with damage on one node at a time, the cluster keeps its quorum", "oracle"),
    _rule("V61", "a damaged node recovers by itself, unless its identity is unreadable or it was rejoining", "oracle"),
)
RULES: dict[str, Rule] = {rule.id: rule for rule in _ALL_RULES}

NOT_RULES = {
    "assert": "a node stopped because of a failed assertion or an unexpected error",
    "crash": "an error was not handled",
}
"""The reasons for which a simulation can fail without violating a numbered rule, with their descriptions."""


def explained(check: str) -> str:
    """Return the rule code ``check`` together with its meaning, as in "S19 (only voters campaign)"."""
    words = RULES[check].title if check in RULES else NOT_RULES.get(check)
    return check if words is None else f"{check} ({words})"
