"""A class that has not switched to the leader. Its commands do what later releases answer differently."""

import copy
from dataclasses import dataclass, field
from datetime import date

from raftkit_core import Replicated, Rows, command, index, query


@dataclass
class Job:
    status: str
    made: date


def take(board):
    found, _ = board.by_status.of("waiting").page(2)
    for job in found:
        job.status = "running"
    return list(found.keys())


def filter_keys(board):
    keys = board.by_status.keys()
    return [key in keys for key in (3, 1, 4)]


ACTIONS = [
    take,
    filter_keys,
    lambda it: bool(it.by_status.of("none").keys()),
    lambda it: len(it.by_status.keys()),
    lambda it: 1 in it.by_status.of("running"),
    lambda it: len(it.by_status.of("running").range(at_least=0)),
    lambda it: len(it.by_status.range(at_least="a").of(0)),
    lambda it: len(it.by_status.range(at_least=None)),
    lambda it: it.by_status.of("none") == [],
    lambda it: len(copy.copy(it.by_status)),
    lambda it: isinstance(it.by_status, Rows),
    lambda it: it.by_status.counts(),
    lambda it: it.by_status.cursor(),
    lambda it: it.by_status.page(1, before=""),
    lambda it: it.by_status.descending().page(1)[1],
    lambda it: len(it.by_month),
]


class Board(Replicated, name="board/1", run_on="leader", since=2):
    jobs: dict[int, Job] = field(default_factory=dict)
    outcomes: list[str]

    by_status = index(jobs, lambda j: j.status)
    by_month = index(jobs, lambda j: f"{j.made:%Y-%m}")

    @command
    def act(self) -> None:
        self.jobs = {key: Job("waiting", date(2030, 1, 2)) for key in range(5)}
        for action in ACTIONS:
            try:
                self.outcomes.append(repr(action(self)))
            except Exception as error:
                self.outcomes.append(repr(error))

    @query
    def seen(self) -> tuple[list[str], int]:
        return self.outcomes, len(self.by_month)
