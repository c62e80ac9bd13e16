"""Runs all checks on a history, the cheapest first, and gives one verdict."""

from collections import Counter
from collections.abc import Sequence

from raftkit_core.testing.linearizability.counters import search_counter
from raftkit_core.testing.linearizability.durability import check_durability, check_sessions
from raftkit_core.testing.linearizability.findings import Finding, Report, by_key, finding
from raftkit_core.testing.linearizability.history import DurableWrite, History, Operation
from raftkit_core.testing.linearizability.log_order import explains
from raftkit_core.testing.linearizability.search import DEFAULT_BUDGET, OutOfBudget, search
from raftkit_core.testing.linearizability.settling import settle, without_repeats
from raftkit_core.testing.linearizability.witness import check_witness
from raftkit_core.testing.linearizability.zones import can_decide, check_zones

SECOND_OPINION = 5_000
"""Step limit for a search that is only a double check, because the log's order has proved the key linearizable."""


def judge(
    history: History | Sequence[Operation],
    *,
    durable: Sequence[DurableWrite] | None = None,
    budget: int = DEFAULT_BUDGET,
    search_all: bool = False,
    first_only: bool = False,
) -> Report:
    """Check whether one correct register per key could have produced this history. All keys begin absent.

    ``durable`` is the whole final log if available (default: the history's own). ``budget`` limits the steps of the
    search for a valid order of one key's operations; a search that is not finished makes the verdict ``undecided``.
    ``search_all`` also searches the keys that the faster check in ``zones`` can decide, and reports where the two
    disagree. With ``first_only``, no key is searched if the cheap checks find a violation.
    """
    if isinstance(history, History):
        durable = history.durable if durable is None else durable
        operations: Sequence[Operation] = history.operations
    else:
        operations = history
    report = Report(operations=len(operations), outcomes=dict(Counter(o.outcome for o in operations)))
    report.findings += check_sessions(operations, durable)
    operations = without_repeats(operations)
    counters = {each.key for each in operations if each.kind == "increment"}
    report.findings += check_witness([each for each in operations if each.key not in counters])
    if durable is not None:
        report.findings += check_durability(operations, durable)
    keys = {} if first_only and report.findings else by_key(settle(operations, durable))
    report.keys = len({operation.key for operation in operations})
    decided: Counter[str] = Counter()
    log: dict[str, list[DurableWrite]] = {}
    for entry in durable or ():
        log.setdefault(entry.key, []).append(entry)
    for key, of_key in keys.items():
        if any(each.kind == "increment" for each in of_key):
            _judge_counter(key, of_key, budget, report, decided)
            continue
        is_explained = durable is not None and explains(of_key, log.get(key, ()))
        findings = _judge_key(key, of_key, budget, search_all, report, decided, is_explained)
        report.findings += findings
    report.decided_by = dict(decided)
    if report.findings:
        report.verdict = "violation"
    elif report.undecided:
        report.verdict = "undecided"
    return report


def _judge_counter(key: str, operations: list[Operation], budget: int, report: Report, decided: Counter[str]) -> None:
    try:
        findings, steps = search_counter(operations, budget)
        decided["search"] += 1
    except OutOfBudget:
        findings = []
        steps = budget
        report.undecided.append(key)
    report.findings += findings
    report.steps += steps


def _judge_key(
    key: str,
    operations: list[Operation],
    budget: int,
    search_all: bool,
    report: Report,
    decided: Counter[str],
    is_explained: bool,
) -> list[Finding]:
    zoned: list[Finding] | None = None
    if can_decide(operations):
        zoned = check_zones(operations)
        decided["zones"] += 1
        if not search_all:
            return zoned
    if is_explained:
        # The order of the log already proves this key linearizable. The search only double-checks that, so it normally
        # gets a low step limit.
        decided["log order"] += 1
        budget = budget if search_all else min(budget, SECOND_OPINION)
    try:
        searched, steps = search(operations, budget=budget)
    except OutOfBudget:
        report.steps += budget
        if zoned is None and not is_explained:
            report.undecided.append(key)
        return zoned or []
    report.steps += steps
    if not is_explained:
        decided["search"] += 1
    # The zone check (see ``zones``) compares only values and ignores log indexes, so the search may find violations
    # that the zone check misses. If only the zone check finds a violation, one of the two checkers has a bug.
    if zoned and not searched:
        return [*zoned, finding("judge", key, "the zone check and the search disagree: one of them has a bug")]
    if searched and is_explained:
        return [*searched, finding("judge", key, "the order of the log and the search disagree: one of them has a bug")]
    return searched or zoned or []


__all__ = ["judge"]
