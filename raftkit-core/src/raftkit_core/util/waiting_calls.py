"""Counts the calls in progress, by key."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager


class WaitingCalls:
    """``key in calls`` holds while at least one ``with calls.waiting(key)`` block runs."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()

    def __contains__(self, key: object) -> bool:
        return key in self._counts

    @contextmanager
    def waiting(self, key: int) -> Iterator[None]:
        self._counts[key] += 1
        try:
            yield
        finally:
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]
