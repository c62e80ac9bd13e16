"""A watch gives every change once and in order, or raises (guides/clients.md, guides/keys.md, reference/etcd.md).

A listing and the watch after it are a copy of some keys at each revision. So they also show what every read and every
transaction of other users must have returned, which the model of the key-value machine computes.
"""

from collections import defaultdict
from itertools import accumulate, groupby

from msgspec.structs import replace

from raftkit_core.types.keys import (
    DeleteRange,
    If,
    IfResult,
    IncrementResult,
    KeyRecord,
    PutRecord,
    PutResult,
    RangeResult,
)
from raftkit_core.types.kv import WriteResult
from selftest.nodes.kv_model import KvModel, read, records_in
from suites.client_simulation.etcd_client import SILENCE_SECONDS, StreamEnded
from suites.client_simulation.rules import Violation, rule
from suites.client_simulation.rules.reads import position
from suites.client_simulation.workloads.keys import AREAS

DELIVERY_SECONDS = 15
"""Without a fault for this long, a watch has noticed a dead connection and caught up."""


@rule
def watches_are_never_silent(history):
    changes = [call for call in history.of("write") if call.ok and _has_changed(call.result)]
    for watch in history.watches:
        listing = watch.listing
        events, delivered = iter(watch.events), listing.result.revision
        mine = [each for each in changes if each.area.startswith(watch.prefix) and each.cluster >= listing.cluster]
        for write in sorted(mine, key=lambda each: each.returned):
            deadline = history.after_calm(max(write.returned, listing.returned), DELIVERY_SECONDS)
            if deadline > min(watch.ended, history.ended):
                break
            if write.cluster != listing.cluster:
                raise Violation(f"{watch} has not ended with its cluster", write, *watch.errors[-1:])
            while delivered < position(write):
                time, event = next(events, (deadline, None))
                if time >= deadline:
                    raise Violation(f"{watch} has not delivered a change by {deadline:.3f}", write, *watch.errors[-1:])
                delivered = event.revision
            yield "changes delivered in time"


@rule
def gateway_watches_outlast_a_lost_quorum(history):
    """Clients of etcd expect that a node ends a watch only when it stops or leaves the cluster."""
    stops = {"graceful_stop", "replace_member", "replace_data", "rebuild", "restore", "recover"}
    for watch in history.watches:
        for time, error in watch.errors:
            if isinstance(error, StreamEnded) and not stops & history.faults_between(time - SILENCE_SECONDS, time):
                raise Violation(f"a running node has ended {watch} at {time:.3f}", error)
        if watch.listing.user not in history.options:
            yield "watches at the gateway"


@rule
def watches_agree_with_writes_and_reads(history):
    for watch in history.watches:
        yield from _Copy(history, watch).judge()


class _Copy:
    def __init__(self, history, watch):
        self._watch = watch
        self._cluster = cluster = watch.listing.cluster
        self._areas = defaultdict(dict)
        for record in watch.listing.result.records:
            self._areas[_area_of(record.key)][record.key] = _without_leases(record)
        calls = [call for call in history.of("write", "range") if call.area.startswith(watch.prefix)]
        self._done = [call for call in calls if call.ok and call.cluster == cluster]
        self._unknown = [
            call
            for call in calls
            if call.what == "write" and not call.ok and not call.is_not_applied
            if history.cluster_at(call.called) <= cluster
        ]
        self._revocations = [call for call in history.of("revoke") if not call.is_not_applied]

    def judge(self):
        events, writes, reads = self._events_by_revision(), {}, defaultdict(list)
        for call in self._done:
            if call.what == "range":
                reads[call.revision or position(call)].append(call)
            elif writes.setdefault(position(call), call) is not call:
                raise Violation("two writes have one revision", writes[position(call)], call)
        first = self._watch.listing.result.revision
        last = max(events, default=first)
        for revision in sorted({*events, *writes, *reads}):
            if not first <= revision <= last:
                continue
            if revision > first and (revision in events or revision in writes):
                self._judge_revision(writes.get(revision), revision, events.get(revision, []))
                yield "watched revisions"
                if len(events.get(revision, ())) > 128:
                    yield "watched revisions with more than 128 changes"
            for call in reads[revision]:
                self._judge_read(call)
                yield "reads compared with a watch" if call.revision is None else "pages compared with a watch"

    def _events_by_revision(self):
        found, last = {}, self._watch.listing.result.revision
        for revision, group in groupby((event for _, event in self._watch.events), lambda event: event.revision):
            *others, final = found[revision] = list(group)
            if revision <= last:
                raise Violation(f"{self._watch} has delivered revision {revision} after {last}")
            if not all(event.more for event in others) or (final.more and final is not self._watch.events[-1][1]):
                raise Violation(f"{self._watch} has `more` wrong in revision {revision}")
            if final.more:
                del found[revision]  # the user has stopped reading within this revision
            last = revision
        return found

    def _judge_revision(self, write, revision, events):
        seen = sorted((event.key, event.value, event.previous_revision) for event in events)
        if write is not None:
            result, changes = self._model(write, revision)
            if changes != seen:
                raise Violation(f"{self._watch} has other changes than a write", write, f"{seen!r:.500}")
            if result != _without_leases(write.result):
                raise Violation(f"by {self._watch}, a write must have another result", write, f"{result!r:.500}")
        elif cause := next((call for call in self._unknown if self._could_cause(call, revision, seen)), None):
            self._unknown = [call for call in self._unknown if call is not cause]
        elif not all(value is None and self._may_have_lease(key) for key, value, _ in seen):
            raise Violation(f"{self._watch} has a change at {revision} that no write can have made", f"{seen!r:.500}")
        for event in events:
            self._store(event)

    def _could_cause(self, write, revision, seen):
        return seen[0][0].startswith(write.area) and self._model(write, revision)[1] == seen

    def _may_have_lease(self, key):
        """The rules on leases judge when such a key is deleted."""
        return _area_of(key) == "lease/" or (_area_of(key) == "bulk/" and self._revocations)

    def _model(self, write, revision):
        """Return the result and the changes that ``write`` has at ``revision``."""
        model = KvModel()
        model.records = self._areas[write.area]
        result, changes = model.apply(revision, _bounded(_without_leases(write.command), model.records))
        return result, sorted(
            (change.key, change.record and change.record.value, change.previous.revision if change.previous else 0)
            for change in changes
        )

    def _store(self, event):
        records = self._areas[_area_of(event.key)]
        old = records.pop(event.key, None) or KeyRecord(event.key, b"", 0, event.revision, 0)
        if event.previous_revision != old.revision:
            raise Violation(f"{self._watch} has missed a change of a key that it knew at {old.revision}", event)
        if event.value is not None:
            records[event.key] = replace(old, value=event.value, revision=event.revision, version=old.version + 1)

    def _judge_read(self, call):
        areas = [records for area, records in self._areas.items() if area.startswith(call.area)]
        records = {key: record for records in areas for key, record in records.items()}
        expected = read(records, call.query, call.revision or position(call))
        if expected != _without_leases(call.result):
            raise Violation(f"by {self._watch}, a read must have another result", call, f"{expected!r:.500}")


def _area_of(key):
    return next(area for area in AREAS if key.startswith(area))


def _bounded(command, records):
    """A deletion with a limit also stops at 16 MiB, which the model does not know."""
    if not isinstance(command, DeleteRange) or command.limit is None:
        return command
    sizes = accumulate(len(record.key.encode()) + len(record.value) for record in records_in(records, command.keys))
    return replace(command, limit=min(command.limit, sum(size <= 16 * 1024 * 1024 for size in sizes) or 1))


def _without_leases(item):
    """A watch does not say which lease a key has."""
    match item:
        case PutRecord(lease=int()):
            return replace(item, lease=0, ttl_ms=0)
        case KeyRecord() | PutResult():
            return replace(item, lease=0)
        case If():
            return replace(item, then=list(map(_without_leases, item.then)))
        case IfResult():
            return replace(item, results=tuple(map(_without_leases, item.results)))
        case RangeResult():
            return replace(item, records=tuple(map(_without_leases, item.records)))
    return item


def _has_changed(result):
    if isinstance(result, tuple | IfResult):
        return any(map(_has_changed, getattr(result, "results", result)))
    if isinstance(result, WriteResult):
        return result.changed
    return isinstance(result, PutResult | IncrementResult) or getattr(result, "deleted", 0) > 0
