"""The data types that describe a simulation before it runs.

A :class:`Scenario` is the plan of one simulation: timed actions (faults and client operations), and the background
conditions of network and disks. Actions are drawn at random or come from scenes. A scene is a function that adds a
short, hand-picked sequence of faults to a :class:`Stage`, which collects the actions.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Literal, Protocol, Self

import msgspec

LEADER = "@leader"
"""Stands for the node that leads at the time of the action."""
FOLLOWER = "@follower"
"""Stands for a node that is not the leader at the time of the action."""
ANY_NODE = "@any"
"""Stands for every node."""
Ending = Literal["all", "core_dead", "core_mute", "core_deaf"]
"""Which nodes must recover after the faults: all nodes, or only a quorum (the "core").

The nodes outside the core stay down (``core_dead``), cannot send (``core_mute``) or cannot receive (``core_deaf``).
"""


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """The plan of one simulation: faults and client operations for some seconds, after which the cluster must recover.

    Each source of randomness has its own generator. So removing an action does not change the other random choices, and
    a failing scenario can be shortened, saved and replayed.
    """

    seed: int
    voters: int
    spares: int = 0
    """Number of additional nodes that are not members at the start."""
    profile: str = ""
    ending: Ending = "all"
    ends_early: bool = False
    """If true, the simulation ends after the actions, without checking that the cluster recovers."""
    lasting: str = ""
    """A fault that begins after the recovery and never ends; empty for none."""

    @property
    def node_ids(self) -> list[str]:
        return [f"n{number}" for number in range(1, self.voters + self.spares + 1)]


# --- the engine harness -----------------------------------------------------------------------------------------------

EngineActionKind = Literal[
    "write", "read", "lease_read", "change", "transfer", "elect", "snapshot", "purge",
    "crash", "pause", "cut", "mute", "deafen", "part", "ambush_winner", "ambush_install",
]  # fmt: skip


class EngineAction(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault or client operation for simulated Raft engines. ``pick`` seeds its random choices, such as the node.

    An ``ambush_*`` action waits up to ``for_s`` for an election or a snapshot installation, and then causes a fault at
    that moment. A ``part`` (partition) action with a ``node`` cuts off ``count`` nodes that include this node.
    """

    at_s: float
    kind: EngineActionKind
    node: str = ""
    count: int = 0
    for_s: float = 0.0
    pick: int = 0


class Faults(msgspec.Struct, frozen=True):
    """Background faults of the connections and disks of simulated Raft engines.

    ``loss`` and ``repeat`` are probabilities per message. The delays are maximums in seconds.
    """

    loss: float = 0.06
    repeat: float = 0.04
    delay: float = 0.04
    disk_delay: float = 0.05
    late_flush: float = 0.02
    """Probability that a disk reports an older write as finished again, after it has reported a newer one."""
    late_answer: float = 0.01
    """Probability that a response arrives, perhaps again, long after its caller timed out."""
    machine_delay: float = 0.04
    """Longest time to publish or restore a snapshot, in seconds."""


NO_FAULTS = Faults(loss=0.0, repeat=0.0, late_answer=0.0)

# --- the runtime harness ----------------------------------------------------------------------------------------------

RuntimeActionKind = Literal[
    "put", "put_once", "get", "lease_get", "cas", "delete", "abandon",
    "crash", "power_loss", "wipe", "pause", "partition", "isolate", "cut", "hold", "flap",
    "storm", "slow_disk", "hang_disk", "hang_machine", "full_disk", "failing_disk", "rot",
    "transfer", "elect", "snapshot", "purge", "add", "remove", "swap",
    "depose", "reinstate", "deafen", "ambush_winner", "ambush_install",
    "set_wall", "damage", "copy", "miss_rejoin",
    "upgrade", "rollback", "put_counted", "count", "lock", "evict",
    "set_timer", "cancel_timer", "read_time",
    "hold_lease", "renew_lease", "put_ttl", "change_keys", "read_range", "watch_range",
    "lose_disk", "leave", "flap_node", "set_policy",
    "misconfigure", "mend", "tamper", "fill_disk",
    "flip_bit", "lose_file", "lose_log", "damage_sender", "damage_rejoin", "other_error", "rejoin_several",
    "save", "restore",
]  # fmt: skip


class RuntimeAction(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault or client operation for simulated whole nodes. A fault is undone after ``for_s`` seconds.

    ``pick`` seeds the action's random choices. An ``ambush_*`` action waits up to ``for_s`` for an election or a
    snapshot installation, and then causes a fault at that moment.
    """

    at_s: float
    kind: RuntimeActionKind
    node: str = ""
    for_s: float = 0.0
    pick: int = 0
    client: str = ""
    key: str = ""
    value: str = ""


class Weather(msgspec.Struct, frozen=True, omit_defaults=True):
    """Background conditions of the network between simulated whole nodes, apart from injected faults.

    ``latency`` is a range in seconds, and ``bandwidth`` is in bytes a second (0: unlimited). The other values are
    probabilities per message.
    """

    latency: tuple[float, float] = (0.0005, 0.003)
    tail: float = 0.0
    loss: float = 0.0
    answer_loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    corrupt: float = 0.0
    resets: float = 0.0
    bursts: float = 0.0
    bandwidth: float = 0.0


class Disks(msgspec.Struct, frozen=True, omit_defaults=True):
    """Background conditions of the disks of simulated whole nodes, apart from injected faults.

    ``at_once`` is the fraction of writes that are already durable when ``write`` returns.
    """

    at_once: float = 0.5
    latency: tuple[float, float] = (0.0002, 0.01)
    atomic: bool = False


# --- scenes -----------------------------------------------------------------------------------------------------------


class Timed(Protocol):
    """Any action with a start time: an :class:`EngineAction` or a :class:`RuntimeAction`."""

    @property
    def at_s(self) -> float: ...


class Stage[A: Timed](ABC):
    """Collects the actions of scenes. A scene is a function that adds a hand-picked fault sequence to this object.

    Times in a scene count from the scene's beginning, and a scene returns its duration.
    """

    def __init__(self, draw: Random, ids: list[str]) -> None:
        self.draw = draw
        self.ids = ids
        self.begin = 0.0
        self.actions: list[A] = []

    @abstractmethod
    def do(self, at: float, kind: Any, node: str = "", *, for_s: float = 0.0) -> None:
        """Add an action. ``node`` is an id, ``LEADER`` or ``FOLLOWER``."""

    def chance(self, share: float) -> bool:
        return self.draw.random() < share

    def purge(self, at: float) -> None:
        """Every node builds a snapshot, then the leader purges its log up to there."""
        for node in self.ids:
            self.do(at, "snapshot", node)
        self.do(at + self.draw.uniform(0.1, 0.4), "purge", LEADER)

    def play(self, scenes: Sequence[Callable[[Self], float]], seconds: float, pauses: Sequence[float]) -> list[A]:
        """Call randomly chosen ``scenes``, each of which adds a fault sequence, until ``seconds`` are filled.

        Each sequence is followed by one of the ``pauses``, in seconds. Returns the collected actions.
        """
        while self.begin < seconds:
            lasts = self.draw.choice(scenes)(self)
            self.begin += lasts + self.draw.choice(pauses)
        return [action for action in self.actions if action.at_s < seconds]


# --- drawing scenarios ------------------------------------------------------------------------------------------------


def number_of(draw: Random, expected: float) -> int:
    """A random integer with the mean ``expected``."""
    return int(draw.uniform(0.5, 1.5) * expected + draw.random())


def zero_or(draw: Random, *values: float) -> float:
    """Return 0 in half of the calls, and otherwise a random one of ``values``."""
    return 0.0 if draw.random() < 0.5 else draw.choice(values)
