"""The state that a simulated cluster of Raft engines shares: virtual time, random number generators, nodes, cut
connections and the invariant checks.
"""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from heapq import heappop, heappush

from raftkit_core.config import Config, LogsSinceLast
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.testing.simulation.script import EngineActionKind
from raftkit_core.types.ids import NodeId, RequestId
from selftest.engines.invariants import HarnessInvariants
from selftest.engines.node import HarnessNode
from selftest.engines.scenario import EngineScenario

MAX_STEPS = 100_000
"""The most events that one simulation may process (V10: every run ends).

It is about twenty times the usual number, so exceeding it indicates an endless message loop.
"""


class HarnessEnvironment(ABC):
    """The event queue of a simulation, and the state that the events act on."""

    def __init__(self, scenario: EngineScenario) -> None:
        self.scenario = scenario
        self.faults = scenario.faults
        self.call_timeout = 0.4
        self.now = 0.0
        self.steps = 0
        self.operations = 0
        self.nodes = {node_id: HarnessNode(node_id) for node_id in scenario.node_ids}
        self.mute: dict[NodeId, float] = {}
        """Nodes whose messages are lost, and until when."""
        self.deaf: dict[NodeId, float] = {}
        """Nodes that receive nothing, and until when."""
        self.parted: list[tuple[frozenset[NodeId], float]] = []
        """Groups that are partitioned from all other nodes, and until when."""
        self.invariants = HarnessInvariants(self.nodes, single_term_leader=scenario.single_term)
        self.seen = self.invariants.seen
        self.config = Config(
            snapshot_policy=LogsSinceLast(scenario.snapshot_every),
            max_in_snapshot_log_to_keep=scenario.logs_to_keep,
            purge_batch_size=2,
            max_payload_entries=16,
            max_inflight=4,
            single_term_leader=scenario.single_term,
            pre_vote=scenario.pre_vote,
            storage_stall_timeout_ms=60_000,
        )
        self.scheduled = 0
        """Number of events scheduled so far."""
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._streams: dict[str, random.Random] = {}
        self._request_id = 0

    @abstractmethod
    def carry_out(self, each: HarnessNode) -> None:
        """Run the commands that the node's engine has emitted."""

    @abstractmethod
    def spring(self, kind: EngineActionKind, each: HarnessNode) -> None:
        """Trigger the ambush of type ``kind``, if one is pending, on the node ``each``.

        An ambush is a fault that waits for a node to win an election (``ambush_winner``) or to install a snapshot
        (``ambush_install``). The fault hits the node right after the current event.
        """

    def stream(self, name: str) -> random.Random:
        """Return the random number generator for the purpose ``name``. Using it does not affect the other
        generators.
        """
        found = self._streams.get(name)
        if found is None:
            found = self._streams[name] = random.Random(f"{self.scenario.seed} {name}")
        return found

    def clock(self, each: HarnessNode) -> float:
        """The node's own monotonic clock."""
        return self.now * each.rate + each.offset

    def next_request_id(self) -> RequestId:
        self._request_id += 1
        return self._request_id

    def after(self, delay: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` in ``delay`` virtual seconds."""
        self.scheduled += 1
        heappush(self._queue, (self.now + delay, self.scheduled, action))

    def run(self, seconds: float) -> None:
        """Run the events of the next ``seconds``. Raises: InvariantBroken."""
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, action = heappop(self._queue)
            self.steps += 1
            action()
            if self.steps > MAX_STEPS:
                raise InvariantBroken(f"V10: {MAX_STEPS} steps, and more to come: {self.describe()}")
        self.now = end

    def describe(self) -> str:
        """The state of every running engine."""
        lines = []
        for each in self.nodes.values():
            if each.engine is not None:
                state = each.engine.state
                lines.append(
                    f"{each.id} {state.server_state.value} {state.vote} last {state.last_log_id}"
                    f" committed {state.committed} applied {state.applied}"
                )
        return "; ".join(lines)
