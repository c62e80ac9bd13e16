"""Shortens a failing scenario (the timed faults and operations of a simulation), so that its bug is easier to see.

The removals that save most are tried first: the recovery phase, quiet periods, the time after the violation, all keys
but one, whole kinds of actions, clients and nodes. Then come ever shorter stretches of actions (delta debugging),
single actions, and settings.

A shorter scenario is kept if ``fails`` returns true for it. Results are cached, and ``width`` candidates run at a time.
"""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec
from msgspec.structs import replace

SIMPLER: tuple[tuple[str, Any], ...] = (
    ("ends_early", True),
    ("ending", "all"),
    ("quiet", False),
    ("machine", "kv"),
    ("purge_at_end", False),
    ("in_step", False),
    ("clock_extremes", False),
    ("clock_drift", 0.0),
    ("single_term", False),
    ("config", {}),
)
"""Settings that shrinking tries to reset, each with its simplest value. Fields that a scenario lacks are skipped."""
MIN_TAIL_SECONDS = 0.5
"""The least time that a scenario continues after its last action."""
PAUSES_SECONDS = (0.5, 5.0, 20.0)
"""The lengths that are tried for a long pause between two actions."""


class Shrunk(msgspec.Struct):
    """The result of :func:`shrink`: the shortest failing scenario found, the number of simulations that it took, and
    whether all candidates were tried within the limits.
    """

    scenario: Any
    runs: int
    is_finished: bool


def shrink(
    scenario: Any,
    fails: Callable[[Any], bool],
    *,
    seconds: float = 60.0,
    runs: int | None = None,
    width: int = 1,
) -> Shrunk:
    """Remove actions from ``scenario`` and simplify its settings, as long as ``fails`` still returns true for it.

    Gives up after ``seconds`` of real time or ``runs`` simulations. ``width`` simulations run in parallel.
    """
    return _Shrinking(fails, time.monotonic() + seconds, runs, width).shrink(scenario)


class _OutOfTime(Exception):
    pass


class _Shrinking:
    def __init__(self, fails: Callable[[Any], bool], deadline: float, runs_max: int | None, width: int) -> None:
        self._fails = fails
        self._deadline = deadline
        self._runs_max = runs_max
        self._width = width
        self._runs = 0
        self._best: Any = None
        self._known: dict[bytes, bool] = {}

    def shrink(self, scenario: Any) -> Shrunk:
        self._best = scenario
        try:
            self._try(ends_early=True)
            self._shorten_pauses()
            self._cut_time()
            before = None
            while before != self._best:
                before = self._best
                self._keep_one_key()
                self._drop_groups()
                self._fewer_nodes()
                self._drop_windows()
                self._simplify()
                self._cut_time()
        except _OutOfTime:
            return Shrunk(self._best, self._runs, False)
        return Shrunk(self._best, self._runs, True)

    # --- trying -----------------------------------------------------------------------------------------------------

    def _try(self, **changes: Any) -> bool:
        return self._first([changes])

    def _first(self, candidates: Iterable[dict[str, Any]]) -> bool:
        """Adopt the first of these changes with which the scenario still fails. False if there is none."""
        left = iter(candidates)
        while some := list(islice(left, self._width)):
            scenarios = [replace(self._best, **changes) for changes in some]
            for shorter, failed in zip(scenarios, self._run(scenarios), strict=True):
                if failed:
                    self._best = shorter
                    return True
        return False

    def _run(self, scenarios: list[Any]) -> list[bool]:
        encoded = [msgspec.json.encode(scenario) for scenario in scenarios]
        now = msgspec.json.encode(self._best)
        new = [number for number, text in enumerate(encoded) if text not in self._known and text != now]
        if new:
            if time.monotonic() > self._deadline or (self._runs_max is not None and self._runs >= self._runs_max):
                raise _OutOfTime
            self._runs += len(new)
            for number, failed in zip(new, _side_by_side(self._fails, [scenarios[each] for each in new]), strict=True):
                self._known[encoded[number]] = failed
        return [text != now and self._known[text] for text in encoded]

    # --- what is tried ----------------------------------------------------------------------------------------------

    def _cut_time(self) -> None:
        """Find, by bisection, the shortest duration with which the scenario still fails."""
        actions = self._best.actions
        low, high = (
            0.0,
            min(self._best.seconds, max((action.at_s for action in actions), default=0.0) + MIN_TAIL_SECONDS),
        )
        if high < self._best.seconds and not self._try(seconds=round(high, 3)):
            high = self._best.seconds
        while high - low > 0.25 and high - low > 0.04 * high:
            middle = round((low + high) / 2, 3)
            kept = [action for action in self._best.actions if action.at_s <= middle - MIN_TAIL_SECONDS / 2]
            if self._try(seconds=middle, actions=kept):
                high = middle
            else:
                low = middle

    def _shorten_pauses(self) -> None:
        """Shorten each long pause between two actions, because a quiet period makes every later try slow."""
        for position in range(len(self._best.actions)):
            before, after = self._best.actions[:position], self._best.actions[position:]
            pause_s = after[0].at_s - (before[-1].at_s if before else 0.0)
            self._first(
                {
                    "actions": before + [replace(each, at_s=round(each.at_s - pause_s + kept_s, 3)) for each in after],
                    "seconds": round(self._best.seconds - pause_s + kept_s, 3),
                }
                for kept_s in PAUSES_SECONDS
                if pause_s > max(2 * kept_s, 4.0)
            )

    def _simplify(self) -> None:
        """Reset conditions and settings to their simplest values."""
        for field, simplest in SIMPLER:
            if hasattr(self._best, field) and getattr(self._best, field) != simplest:
                self._try(**{field: simplest})
        for field in ("weather", "disks", "faults"):
            if hasattr(self._best, field):
                self._simplify_struct(field)

    def _fewer_nodes(self) -> None:
        while self._best.spares and self._try(spares=self._best.spares - 1, actions=self._reachable(-1)):
            pass
        while self._best.voters > 1 and self._try(voters=self._best.voters - 1, actions=self._reachable(-1)):
            pass

    def _simplify_struct(self, field: str) -> None:
        """Reset the struct in ``field`` to its defaults. If the scenario then passes, reset its fields one by one."""
        held = getattr(self._best, field)
        plain = type(held)()
        if self._try(**{field: plain}):
            return
        for name in held.__struct_fields__:
            held, value = getattr(self._best, field), getattr(plain, name)
            if getattr(held, name) != value:
                self._try(**{field: replace(held, **{name: value})})

    def _reachable(self, change: int) -> list[Any]:
        """Return the actions without those that name the cluster's last node. Callers pass -1 as ``change``."""
        ids = set(self._best.node_ids[:change])
        return [action for action in self._best.actions if action.node in ids or action.node not in self._best.node_ids]

    def _keep_one_key(self) -> None:
        """Try to keep the client operations on a single key only. A linearizability violation usually needs one key."""
        keys = sorted({key for action in self._best.actions if (key := getattr(action, "key", ""))})
        if len(keys) > 1:
            self._first(
                {"actions": [action for action in self._best.actions if getattr(action, "key", "") in ("", key)]}
                for key in keys
            )

    def _drop_groups(self) -> None:
        """Remove whole kinds of actions, clients, or all actions on one node, largest groups first."""
        groups: dict[tuple[str, str], int] = {}
        for action in self._best.actions:
            for name in ("kind", "client", "node"):
                if value := getattr(action, name, ""):
                    groups[name, value] = groups.get((name, value), 0) + 1
        for name, value in sorted(groups, key=lambda group: -groups[group]):
            kept = [action for action in self._best.actions if getattr(action, name, "") != value]
            if len(kept) < len(self._best.actions):
                self._try(actions=kept)

    def _drop_windows(self) -> None:
        """Try to remove blocks of consecutive actions, halving the block length down to single actions."""
        size = max(1, len(self._best.actions) // 2)
        while self._best.actions:
            dropped, start = False, 0
            while start < len(self._best.actions):
                actions = self._best.actions
                if self._first(self._without(actions, start, size)):
                    dropped = True
                    # Continue where actions were removed. Removing earlier ones was already tried and did not work.
                    kept = self._best.actions
                    start = next((at for at, action in enumerate(kept) if action != actions[at]), len(kept))
                else:
                    break
            if size == 1 and not dropped:
                return
            size = max(1, min(size, len(self._best.actions)) // 2)

    @staticmethod
    def _without(actions: list[Any], start: int, size: int) -> Iterator[dict[str, Any]]:
        return ({"actions": actions[:at] + actions[at + size :]} for at in range(start, len(actions), size))


def _side_by_side(fails: Callable[[Any], bool], scenarios: list[Any]) -> list[bool]:
    """Return ``fails`` for each scenario. The first runs in this process, the others in parallel in forked ones.

    On a platform without ``fork``, all scenarios run here one after the other.
    """
    if len(scenarios) == 1 or not hasattr(os, "fork"):
        return [fails(scenario) for scenario in scenarios]
    children = [_fork(fails, scenario) for scenario in scenarios[1:]]
    found = [fails(scenarios[0])]
    for process, pipe in children:
        with open(pipe, "rb") as answer:
            said = answer.read()
        os.waitpid(process, 0)
        assert said, "a process that tried a shorter scenario ended without a result"
        found.append(said == b"1")
    return found


def _fork(fails: Callable[[Any], bool], scenario: Any) -> tuple[int, int]:
    """Run ``fails(scenario)`` in a child process. Returns its id and a pipe that yields 1 (fails) or 0 (passes)."""
    if sys.platform == "win32":
        raise NotImplementedError("Windows cannot fork")  # for the type check: the caller never gets here
    reader, writer = os.pipe()
    process = os.fork()
    if process:
        os.close(writer)
        return process, reader
    try:
        os.write(writer, b"1" if fails(scenario) else b"0")
    finally:
        os._exit(0)
