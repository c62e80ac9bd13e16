"""A replicated class with timers, for tests."""

from __future__ import annotations

import time

from raftkit_core import Replicated, command, query


class Reminders(Replicated, name="reminders/1", run_on="all"):
    fired: list[tuple[str, int]]
    """The name and the cluster time of each firing."""
    ends: dict[str, int]

    @command
    def remind(self, name: str, ms: int) -> int:
        self.after(ms=ms, key=name).ring(name)
        return self.time_ms + ms

    @command
    def cancel(self, name: str) -> bool:
        return self.cancel_timer(name)

    @command
    def ring(self, name: str) -> None:
        self.fired.append((name, self.time_ms))
        if name == "bad":
            raise ValueError("it does not ring")

    @command
    def repeat(self, times: int) -> None:
        self.ring(f"left {times}")
        if times:
            self.after(seconds=10, key="repeat").repeat(times - 1)

    @command
    def ids(self, count: int) -> list[int]:
        return [self.new_id() for _ in range(count)]

    @command
    def lend(self, name: str, ms: int) -> None:
        self.ends[name] = self.time_ms + ms

    @query
    def is_lent(self, name: str) -> bool:
        return self.time_ms < self.ends[name]

    @query
    def names(self) -> list[str]:
        return [name for name, _ in self.fired]

    @query
    def has_rung(self, name: str) -> bool:
        return name in self.names().result()

    @query
    def times(self) -> dict[str, int]:
        return dict(self.fired)

    @query
    def due(self, name: str) -> int | None:
        return self.timer_due_ms(name)


class Crowd(Replicated, name="crowd/1", run_on="all"):
    fired: int
    called: set[int]

    @command
    def schedule(self, count: int, due_ms: int, work_ms: int) -> None:
        for _ in range(count):
            self.after(ms=due_ms - self.time_ms).fire(work_ms)

    @command
    def fire(self, work_ms: int) -> None:
        if work_ms:
            time.sleep(work_ms / 1000)
        self.fired += 1

    @command
    def call(self, ticket: int) -> int:
        self.called.add(ticket)
        return self.log_index

    @query
    def is_called(self, ticket: int) -> bool:
        return ticket in self.called

    @query
    def fired_count(self) -> int:
        return self.fired

    @query
    def now(self) -> int:
        return self.time_ms
