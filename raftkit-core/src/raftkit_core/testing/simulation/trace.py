"""The trace of a simulation: a hash of all events (to prove that a seed repeats exactly), the latest events as text,
and counts of the kinds of events that occurred.
"""

import hashlib
from collections import Counter, deque
from collections.abc import Callable

RECENT = 400
"""Number of events that are kept as text."""


class Trace:
    """The events of one run, in order. ``now`` returns virtual seconds."""

    def __init__(self, now: Callable[[], float] = lambda: 0.0) -> None:
        self.now = now
        self.steps = 0
        self.coverage: Counter[str] = Counter()
        self.recent: deque[tuple[float, str, str, object]] = deque(maxlen=RECENT)
        self._hash = hashlib.sha256()

    def event(self, kind: str, node: str, detail: object = "", stamp: object = None) -> None:
        """Record an event, and add it to the hash of the simulation.

        ``stamp`` is hashed if it is given, and otherwise ``detail``. The text of the hashed value must be the same in
        every Python process. If there is a ``stamp``, ``detail`` is formatted only when the event is shown.
        """
        now = self.now()
        self.steps += 1
        self.recent.append((now, kind, node, detail))
        self._hash.update(f"{now:.9f} {kind} {node} {detail if stamp is None else stamp}\n".encode())

    def seen(self, what: str, count: int = 1) -> None:
        """Count an occurrence of ``what``. The counts show which situations the simulation has covered."""
        self.coverage[what] += count

    @property
    def hash(self) -> str:
        return self._hash.hexdigest()[:32]

    def tail(self, count: int = 60) -> str:
        """The latest events as text."""
        return "\n".join(
            f"{at:10.4f} {kind:<10} {node:<12} {detail}" for at, kind, node, detail in list(self.recent)[-count:]
        )
