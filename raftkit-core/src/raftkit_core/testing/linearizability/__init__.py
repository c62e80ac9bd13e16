"""Checks client histories for linearizability, with one register per key as the model.

``history`` records and stores operations, including those with unknown outcomes. ``witness``, ``zones`` and ``search``
are three independent checkers that share only the preprocessing in ``settling``. ``durability`` compares a history with
the final log. ``log_order`` tries that log's order as the linearization, and ``counters`` checks keys with increments.
``judging`` runs all of them, and ``findings`` has their results. ``workload`` has clients that make a history.
"""

from raftkit_core.testing.linearizability.durability import check_durability, check_sessions
from raftkit_core.testing.linearizability.findings import Finding, Report, Verdict
from raftkit_core.testing.linearizability.history import (
    Call,
    DurableWrite,
    Header,
    History,
    Kind,
    Operation,
    Outcome,
    describe,
    text_of,
)
from raftkit_core.testing.linearizability.judging import judge
from raftkit_core.testing.linearizability.search import OutOfBudget, search
from raftkit_core.testing.linearizability.settling import settle
from raftkit_core.testing.linearizability.witness import check_witness
from raftkit_core.testing.linearizability.zones import check_zones

__all__ = [
    "Call",
    "DurableWrite",
    "Finding",
    "Header",
    "History",
    "Kind",
    "Operation",
    "OutOfBudget",
    "Outcome",
    "Report",
    "Verdict",
    "check_durability",
    "check_sessions",
    "check_witness",
    "check_zones",
    "describe",
    "judge",
    "search",
    "settle",
    "text_of",
]
