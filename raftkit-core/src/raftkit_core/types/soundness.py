"""The one verdict on a member, which health, readiness, autopilot and backups share.

A member is *sound* if :func:`flaws` finds nothing. Each node measures its own :class:`Vitals`. Whoever knows more, such
as that the node does not answer, replaces those fields before asking for the verdict.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec

from raftkit_core.types.divergence import Divergence
from raftkit_core.types.space import Space


class Vitals(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is known of one member. The defaults are those of a sound one."""

    is_reachable: bool = True
    """Whether it has been in contact with the leader, or as leader with a quorum, within an election timeout."""
    is_stalled: bool = False
    """Whether its storage or its state machine has had work for ``storage_stall_timeout_ms``, and finished none."""
    waits_for_skip: bool = False
    """Whether it holds entries back until the members have agreed on a ``raftkit storage skip``."""
    is_behind: bool = False
    """Whether it lacks entries that were committed ``storage_stall_timeout_ms`` ago, or before its start."""
    divergence: Divergence | None = None
    space: Space = Space()
    is_cluster_full: bool = False
    """Whether the leader refuses writes for lack of space. A full disk then sets no member apart, and all must stay
    ready for reads and deletions."""


class Flaw(NamedTuple):
    """One reason why a member is not sound. ``text`` follows the member's id in a sentence."""

    kind: Literal["unreachable", "diverged", "stalled", "full", "behind"]
    text: str


def flaws(vitals: Vitals) -> list[Flaw]:
    """Return what keeps a member from being sound, causes before their effects."""
    found = []
    if not vitals.is_reachable:
        found.append(Flaw("unreachable", "is not in contact with a leader"))
    if vitals.divergence is not None and vitals.divergence.is_minority:
        found.append(Flaw("diverged", "has a state that differs from the majority's"))
    if vitals.is_stalled and vitals.waits_for_skip:
        found.append(Flaw("stalled", "applies nothing until all members have confirmed a skip"))
    elif vitals.is_stalled:
        found.append(Flaw("stalled", "stores or applies nothing: its disk or its state machine hangs"))
    spare_bytes = vitals.space.spare_disk_bytes
    if spare_bytes is not None and spare_bytes <= 0 and not vitals.is_cluster_full:
        found.append(Flaw("full", vitals.space.describe_disk()))
    if vitals.is_behind:
        found.append(Flaw("behind", "has not caught up"))
    return found


__all__ = ["Flaw", "Vitals", "flaws"]
