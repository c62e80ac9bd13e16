"""Pure functions that decide which nodes have diverged, given the hashes of their results or states at one log
index."""

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from raftkit_core.types.divergence import Divergence
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Membership
from raftkit_core.types.soundness import Vitals

Alarms: TypeAlias = dict[tuple[NodeId, str], Divergence]
"""Divergence alarms, by node id and kind of check."""


class Finding(NamedTuple):
    """A member's last reported vitals, and whether its state was last seen to equal that of a trusted voter."""

    vitals: Vitals = Vitals()
    agrees: bool = False


def majority_value(values: Mapping[NodeId, object], membership: Membership) -> object:
    """Return the value that a quorum of the members has reported; None if no quorum agrees."""
    for value in values.values():
        if all(2 * sum(values.get(voter) == value for voter in config) > len(config) for config in membership.configs):
            return value
    return None


def agreeing(values: Mapping[NodeId, object], alarms: Alarms, membership: Membership) -> dict[NodeId, bool]:
    """Return for each node whether its hash equals that of a voter that was not found wrong. The result is empty if no
    such voter has reported."""
    outvoted = {each.node for each in alarms.values() if each.is_minority}
    trusted = {value for node, value in values.items() if membership.is_voter(node) and node not in outvoted}
    return {node: value in trusted for node, value in values.items() if trusted}


def judge(alarms: Alarms, check: str, index: int, values: Mapping[NodeId, object], membership: Membership) -> Alarms:
    """Return ``alarms`` updated with the hashes (``values``) that nodes reported at ``index``. A node that sent no hash
    gets no new alarm and keeps an old one; only agreement with a majority ends an alarm. A new alarm has the
    ``first_index`` 0, because it is not yet known where the divergence began.

    A node that was found wrong counts only if it agrees with all the other voters that report. So it can be found right
    again, but no change of members lets it outvote a healthy node.
    """
    outvoted = {each.node for each in alarms.values() if each.is_minority}
    trusted = {node: value for node, value in values.items() if node not in outvoted}
    alarms = dict(alarms)
    majority = majority_value(trusted, membership)
    if majority is None and len(agreed := {trusted[node] for node in trusted if membership.is_voter(node)}) == 1:
        majority = majority_value({node: value for node, value in values.items() if value in agreed}, membership)
    if majority is None:
        values = trusted
        if len(set(values.values())) < 2:
            return alarms
    for node, value in values.items():
        known = alarms.get((node, check), Divergence(node, check, 0, index))
        if value != majority:
            alarms[node, check] = Divergence(node, check, known.first_index, known.last_index, majority is not None)
        elif index >= known.last_index:
            alarms.pop((node, check), None)
    return alarms
