"""The alarm raised when a node's state differs from that of other nodes, or from its own before a restart."""

from collections.abc import Iterable, Mapping

import msgspec

from raftkit_core.types.ids import NodeId

OUTCOMES, DIGEST, REPLAY = "outcomes", "digest", "replay"
UNEQUAL_START_ADVICE = (
    'do not delete the data of a node: only a snapshot copies it to the others; see "Start from existing data" in the'
    " manual"
)
OTHER_LEVELS_ADVICE = (
    "keep the data: until the level rises, newer code must compute and store the same as older code, and migrate only"
    ' then; see "Change the schema" in the manual'
)


class Divergence(msgspec.Struct, frozen=True):
    """The state of ``node`` began to differ at the entry ``first_index`` or later; it was noticed at ``last_index``.

    ``check`` names the check that found the difference: ``outcomes`` (a hash of what each command did) or ``digest`` (a
    hash of the whole state), both compared with other nodes, or ``replay`` (compared with what the node did before its
    restart). ``is_minority`` is True if a majority of the voters agrees on a state other than this node's.
    """

    node: NodeId
    check: str
    first_index: int
    last_index: int
    is_minority: bool = False

    @property
    def entries(self) -> str:
        """The range of entries as text for messages, such as "entries 5 to 9"."""
        first, last = self.first_index, self.last_index
        return f"entry {last}" if first == last else f"entries {first} to {last}"

    def __str__(self) -> str:
        if self.check == REPLAY:
            return f"the replay of {self.node} differs from what it had acknowledged, in {self.entries}"
        others = "the majority" if self.is_minority else "other nodes"
        return f"the state of {self.node} differs from {others} in {self.entries}"


def one_for_each_node(alarms: Iterable[Divergence]) -> list[Divergence]:
    """Return one alarm for each node, sorted by node id. An alarm that a majority confirms is preferred, then one from
    the ``outcomes`` check."""
    ranked = sorted(alarms, key=lambda each: (each.node, each.is_minority, each.check == OUTCOMES))
    return list({each.node: each for each in ranked}.values())


def describe_unequal_start(initial_digests: Mapping[NodeId, str | None]) -> str | None:
    """Return a sentence if the nodes had different states before their first entry. None stands for an unknown one."""
    groups: dict[str, list[NodeId]] = {}
    for node, digest in sorted(initial_digests.items()):
        if digest is not None:
            groups.setdefault(digest, []).append(node)
    if len(groups) < 2:
        return None
    fewest, *others = (" ".join(nodes) for nodes in sorted(groups.values(), key=len))
    return f"{fewest} started with other data than {' and '.join(others)}, and that data is not in the log"


def describe_other_levels(alarms: Iterable[Divergence], newest: Mapping[NodeId, int]) -> str | None:
    """Return a sentence if the nodes that differ know other levels than the rest. ``newest`` has the newest level of
    the state machine that each node knows."""
    named = {each.node for each in alarms if each.check != REPLAY}
    differing = {level for node, level in newest.items() if node in named}
    agreeing = {level for node, level in newest.items() if node not in named}
    if not differing or differing & agreeing or len(differing | agreeing) < 2:
        return None
    known = ", ".join(f"{node} knows {level}" for node, level in sorted(newest.items()))
    return f"the nodes that differ know different levels ({known})"


__all__ = ["Divergence"]
