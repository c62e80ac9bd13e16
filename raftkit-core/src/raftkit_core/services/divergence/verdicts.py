"""Pure functions that decide which nodes have diverged, given the hashes of their results or states at one log
index."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

from raftkit_core.types.divergence import Divergence
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Membership

Alarms: TypeAlias = dict[tuple[NodeId, str], Divergence]
"""Divergence alarms, by node id and kind of check."""


def majority_value(values: Mapping[NodeId, object], membership: Membership) -> object:
    """Return the value that a quorum of the members has reported; None if no quorum agrees."""
    for value in values.values():
        if all(2 * sum(values.get(voter) == value for voter in config) > len(config) for config in membership.configs):
            return value
    return None


def judge(alarms: Alarms, check: str, index: int, values: Mapping[NodeId, object], membership: Membership) -> Alarms:
    """Return ``alarms`` updated with the hashes (``values``) that nodes reported at ``index``. A node that sent no hash
    gets no new alarm and keeps an old one; only agreement with a majority ends an alarm. A new alarm has the
    ``first_index`` 0, because it is not yet known where the divergence began."""
    alarms, majority = dict(alarms), majority_value(values, membership)
    if majority is None:
        outvoted = {each.node for each in alarms.values() if each.is_minority}
        values = {node: value for node, value in values.items() if node not in outvoted}
        if len(set(values.values())) < 2:
            return alarms
    for node, value in values.items():
        known = alarms.get((node, check), Divergence(node, check, 0, index))
        if value != majority:
            alarms[node, check] = Divergence(node, check, known.first_index, known.last_index, majority is not None)
        elif index >= known.last_index:
            alarms.pop((node, check), None)
    return alarms
