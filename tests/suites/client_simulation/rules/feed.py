"""An export plus the feed equals every later export, apart from the defaults that deploys add."""

from collections import deque
from itertools import pairwise

from suites.client_simulation.rules import Violation, rule
from suites.client_simulation.shop import UNIT
from support.office import apply

ADDED = ("added1", "added2", "added3")


def _loaded(export):
    return apply({name: [] for name in ADDED}, export.result)


def _comparable(data):
    orders = {key: {"note": ""} | order for key, order in data["orders"].items()}
    return data | {name: sorted(data[name]) for name in ADDED} | {"orders": orders}


def _cluster(change_set):
    return change_set.cursor.partition(":")[0]


def _shows_planted_damage(history, export):
    """A scene changes this price in one node's memory, and that node serves until the damage is noticed."""
    is_damaged = "divergence" in history.faults_between(export.called, export.returned)
    return is_damaged and _loaded(export)["prices"].get("unit") == UNIT + 1


@rule
def export_plus_feed_is_the_next_export(history):
    exports = [call for call in history.of("export") if call.ok and not _shows_planted_damage(history, call)]
    exports.sort(key=lambda call: call.result[-1].index)
    for start in (call for call in exports if hasattr(call, "followed_by")):
        first, events, mirror = start.result[-1], deque(start.followed_by), _loaded(start)
        for before, event in pairwise([first, *events]):
            if event.index <= before.index or _cluster(event) != _cluster(first):
                raise Violation(f"the feed has {event.cursor} after {before.cursor}", start)
        for export in exports:
            end = export.result[-1]
            if not events or _cluster(end) != _cluster(first) or not first.index < end.index <= events[-1].index:
                continue
            try:
                while events and events[0].index <= end.index:
                    apply(mirror, [events.popleft()])
            except (LookupError, ValueError) as error:
                raise Violation(f"a change does not fit the data before it: {error!r}", start) from error
            got, expected = _comparable(mirror), _comparable(_loaded(export))
            if names := [name for name in expected if got[name] != expected[name]]:
                raise Violation(f"an export plus the feed differs from a later export in {names}", start, export)
            yield "exports compared with the feed"
            yield from (
                f"feeds through {name}" for name in history.faults_between(start.returned, export.called) & {"deploy"}
            )
