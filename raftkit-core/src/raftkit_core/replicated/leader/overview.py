"""What an operator sees of a class's data at a glance: a summary of each attribute and part, and pages of their items.

A recipe describes itself with two plain methods, which run like a query, but which no client can call:
``__raftkit_counts__()`` yields the name of each queue (None for the whole part) with the number of items of each kind,
and ``__raftkit_items__(kind, queue)`` yields those items as dicts of readable fields.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import reduce
from itertools import islice
from typing import Any

import msgspec

from raftkit_core.errors import NotFound, RequestTooLarge
from raftkit_core.replicated.encoding.json_form import decoded, key_text, shown
from raftkit_core.replicated.leader.paths import look_up
from raftkit_core.replicated.migrations import title_of
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.replicated.running.state import State
from raftkit_core.types.data import PageRequest, StatePage, Summary

TIMERS = "(timers)"
"""The name of their summary, which no attribute can have."""
PAGE_ITEMS = 20
PAGE_CHARACTERS = 256 * 1024
"""A page ends early once its items have had so many characters before they were cut."""
MAX_OFFSET = 2000
"""A page costs time for each item before it. An export has all items."""
CELL_CHARACTERS = 300
SHOWN_ITEMS = 20
"""A list or set with more items shows only its size."""
COLLECTIONS = dict, list, set, frozenset, deque, tuple


def summaries_of(machine: ReplicatedMachine, state: State) -> list[Summary]:
    """The cost does not depend on the number of items."""
    found: list[Summary] = []
    parts: set[str] = set()
    for name, value in list(dict.items(state.root)):
        if title_of(name) is not None:
            continue
        part = name.rpartition(".")[0]
        if not _is_of_recipe(machine, name):
            found.append(_summary_of_attribute(state, name, value))
        elif part not in parts:
            parts.add(part)
            with machine.reading() as instance:
                found += [Summary(part, counts, queue) for queue, counts in _part(instance, part).__raftkit_counts__()]
    if machine.timers.count:
        found.append(Summary(TIMERS, {"pending": machine.timers.count, "failed": len(machine.timers.failed)}))
    return found


def page_of(machine: ReplicatedMachine, state: State, request: PageRequest) -> StatePage:
    """The cost depends only on the offset. Raises: NotFound."""
    rows: list[dict[str, str]] = []
    room = PAGE_CHARACTERS
    with machine.reading() as instance:
        items = islice(_items(machine, state, instance, request), request.offset, None)
        for item in islice(items, PAGE_ITEMS):
            cells = {column: _text_of(machine, value) for column, value in item.items()}
            rows.append({column: _cut(text) for column, text in cells.items()})
            if (room := room - sum(map(len, cells.values()))) < 0:
                break
        end = request.offset + len(rows)
        return StatePage(rows, None if end > MAX_OFFSET or next(items, None) is None else end)


def _summary_of_attribute(state: State, name: str, value: Any) -> Summary:
    if isinstance(value, dict):
        return Summary(name, {"keys": len(value)})
    size = len(value) if isinstance(value, COLLECTIONS) else None
    text = None
    if (size or 0) <= SHOWN_ITEMS:
        with suppress(RequestTooLarge):
            text = _cut(look_up(state, [name]).json or "")
    return Summary(name, {} if size is None else {"items": size}, value=text)


def _items(machine: ReplicatedMachine, state: State, instance: Any, request: PageRequest) -> Iterator[dict[str, Any]]:
    name = request.name
    if name == TIMERS:
        return _timers(machine, is_failed=request.kind == "failed")
    if isinstance(table := dict.get(state.root, name), dict):
        return ({"key": key_text(decoded(state.encode(key)))} for key in dict.keys(table))
    if any(each.rpartition(".")[0] == name and _is_of_recipe(machine, each) for each in state.shapes):
        found: Iterator[dict[str, Any]] = _part(instance, name).__raftkit_items__(request.kind, request.queue)
        return found
    raise NotFound(f"the class has no dict or recipe {name!r:.80}", hint="see them: raftkit state")


def _timers(machine: ReplicatedMachine, *, is_failed: bool) -> Iterator[dict[str, Any]]:
    time_ms, date_ms = machine.time_ms, machine.date_ms
    for timer in machine.timers.failed.values() if is_failed else machine.timers.upcoming(time_ms, date_ms):
        due = "after retry_timers"
        if not timer.is_parked:
            due = _date_text(timer.due_at(time_ms, date_ms) - time_ms + date_ms)
        yield {"id": timer.number, "method": timer.method, "due": due, "failure": timer.failure}


def _date_text(date_ms: int) -> str:
    try:
        return datetime.fromtimestamp(date_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except ValueError, OverflowError, OSError:
        return "never"


def _is_of_recipe(machine: ReplicatedMachine, attribute: str) -> bool:
    """Whether a recipe itself has declared ``attribute``, and not the application's subclass of it."""
    *parts, name = attribute.split(".")
    kind: type = reduce(lambda holder, part: getattr(holder, part).kind, parts, machine.schema.owner)
    return bool(parts) and any(
        "__raftkit_counts__" in vars(base) and name in base.__annotations__ for base in kind.__mro__
    )


def _part(instance: Any, name: str) -> Any:
    return reduce(getattr, name.split("."), instance)


def _text_of(machine: ReplicatedMachine, value: Any) -> str:
    data = shown(machine.as_data(value))
    return data if type(data) is str else msgspec.json.encode(data).decode()


def _cut(text: str) -> str:
    return text if len(text) <= CELL_CHARACTERS else f"{text[:CELL_CHARACTERS]}…"
