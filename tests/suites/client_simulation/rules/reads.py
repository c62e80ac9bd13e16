"""Reads see every write that was acknowledged before (guides/clients.md), and no revision is used twice
(operate/backup.md)."""

from collections import defaultdict

from raftkit_core.testing.linearizability import History, judge
from raftkit_core.types.kv import CompareAndSet, Delete, KeyValue, Put
from suites.client_simulation.rules import Violation, rule

KINDS = {Put: "put", CompareAndSet: "cas", Delete: "delete"}


@rule
def registers_are_linearizable(history):
    clusters = defaultdict(History)
    for call in history.having("register"):
        cluster, key = call.register
        if call.what == "get":
            operation = clusters[cluster].call(call.user, "get", key, now=call.called, consistency=call.consistency)
            result = call.result and KeyValue(key=key, value=call.result.value, revision=call.result.revision)
        else:
            command, result = call.command, call.result
            values = {name: getattr(command, name) for name in ("value", "expected") if hasattr(command, name)}
            operation = clusters[cluster].call(call.user, KINDS[type(command)], key, now=call.called, **values)
        if call.cluster == cluster and call.ok:
            operation.ok(call.returned, result)
            yield "register operations"
        elif call.cluster == cluster and call.error is not None:
            operation.raised(call.returned, call.error)
    for operations in clusters.values():
        report = judge(operations)
        if report.verdict == "violation" or report.undecided:
            raise Violation(f"the checker's verdict is {report.verdict}", *report.findings[:3])


@rule
def order_follows_real_time(history):
    """A call is ordered after all that had returned before it: by revision, or by the length of the class's ledger."""
    moments = []
    for call in history.of("write", "range", "append", "length"):
        if call.ok and (call.what != "range" or (call.consistency != "stale" and call.revision is None)):
            moments += [(call.called, False, call), (call.returned, True, call)]
    latest = {}
    for _, has_returned, call in sorted(moments, key=lambda moment: moment[:2]):
        if has_returned:
            if call.cluster not in latest or _seen(call) > _seen(latest[call.cluster]):
                latest[call.cluster] = call
            continue
        is_write, has_revision = call.what in ("write", "append"), call.what in ("write", "range")
        for cluster, earlier in latest.items():
            if cluster == call.cluster or (has_revision and history.descends(call.cluster, cluster)):
                if position(call) < _seen(earlier) + is_write:
                    raise Violation("a call is ordered before one that had returned", earlier, call)
                yield "ordered calls"


@rule
def empty_nodes_do_not_answer(history):
    """A node that has not got its cluster's state must not say that there are no keys, even to a stale read."""
    for call in history.of("range"):
        if call.ok and not call.result.revision:
            raise Violation("a node without any state has answered a read", call)
        yield "ranges"


def position(call):
    result = call.result[0] if isinstance(call.result, tuple) else call.result
    return getattr(result, "revision", result)


def _seen(call):
    """The position of the last change that ``call`` shows. A range's revision may be that of an entry without one."""
    if call.what == "range":
        return max((record.revision for record in call.result.records), default=0)
    return position(call)
