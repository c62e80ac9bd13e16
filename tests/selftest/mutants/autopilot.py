"""Mutants in autopilot: at least one for each of its rules in the simulator."""

from typing import Any

from msgspec.structs import replace

from raftkit_core.engine.handlers import membership
from raftkit_core.services.autopilot.announcer import Announcer
from raftkit_core.services.autopilot.driver import Autopilot
from raftkit_core.services.autopilot.planner import Situation, Step
from raftkit_core.services.members.bootstrap import Bootstrap
from raftkit_core.system.autopilot import AutopilotState
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Membership, Node, ReplaceLearner
from selftest.mutants.mutant import Patch, instead_of, mutant


async def _nothing(*arguments: object) -> None:
    return None


@mutant("joiner-founds-a-cluster", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """An empty node that finds no leader bootstraps a cluster."""

    async def join(self: Announcer) -> None:
        await original(self)
        if self._identity.current.cluster_id is None and "knows a leader" in self._reason:
            await bootstraps[self._identity].initialize([self._engine.config.id])

    def remember(self: Bootstrap, *arguments: Any) -> None:
        construct(self, *arguments)
        bootstraps[self._identity] = self

    bootstraps: dict[object, Bootstrap] = {}
    construct = patch.set(Bootstrap, "__init__", remember)
    original = patch.set(Announcer, "_join", join)


@mutant("voter-gets-new-store", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """A voter that has lost its store keeps its vote with the new one."""

    def admit(self: Situation, node_id: NodeId, node: Node) -> Any:
        if node_id in self.voters and self.is_lost(node_id):
            return Step("admit", ReplaceLearner(node_id, node), "")
        return planned(self, node_id, node)

    def apply(current: Membership, change: Any) -> Any:
        return applied(Membership((), current.nodes) if isinstance(change, ReplaceLearner) else current, change)

    planned = patch.set(Situation, "_admit", admit)
    applied = patch.set(membership, "_apply_to_nodes", apply)


@mutant("replacement-is-forced", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """A dead voter is replaced by a standby that does not answer."""

    def replace_voter(self: Situation) -> Step | None:
        return self._step("replace", self._swaps(filter(self.is_dead, self.voters), self.standbys()))

    patch.set(Situation, "replace", replace_voter)
    patch.set(Autopilot, "_confirm_contact", _nothing)


@mutant("silent-voter-is-dropped", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """A dead voter is demoted even if no standby replaces it."""
    is_lost: Any = patch.set(Situation, "is_lost", lambda self, member: is_lost(self, member) or self.is_dead(member))


@mutant("spread-ignores-health", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """Votes are spread to standbys that are not healthy."""

    def spread(self: Situation) -> Step | None:
        swaps = self._swaps(self.voters, self.standbys())
        return self._step("spread", (each for each in swaps if self._unevenness(each) < self._unevenness(self.voters)))

    patch.set(Situation, "spread", spread)
    patch.set(Autopilot, "_confirm_contact", _nothing)


@mutant("spread-never-ends", "liveness", "runtime", profile="autopilot")
@instead_of(Situation, "spread")
def _(self: Situation) -> Step | None:
    """Voters are also swapped if the zones stay as even as they are."""
    swaps = self._swaps(self.voters, self._stable_standbys()) if all(map(self.is_stable, self.voters)) else []
    return self._step("spread", (each for each in swaps if self._unevenness(each) <= self._unevenness(self.voters)))


@mutant("off-keeps-the-policy", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """Turning autopilot off leaves the last policy in force."""

    def after(self: AutopilotState, command: Any) -> AutopilotState:
        state: AutopilotState = original(self, command)
        return replace(state, policy=state.policy or self.policy)

    original = patch.set(AutopilotState, "after", after)


@mutant("forgotten-node-starts-afresh", "safety", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """A node that was forgotten gives up its store."""

    async def join(self: Any) -> None:
        was_member, self._reason = self._is_recorded(), ""
        await original(self)
        if was_member and "does not record" in self._reason:
            await self._core.writer.in_turn(lambda: self._identity.retire("it was forgotten"))

    original = patch.set(Announcer, "_join", join)


@mutant("lost-learner-stays", "liveness", "runtime", profile="autopilot")
def _(patch: Patch) -> None:
    """A learner that has lost its store never gets its new one."""

    def admit(self: Situation, node_id: NodeId, node: Node) -> Step | None:
        step: Step | None = original(self, node_id, node)
        return None if step is not None and isinstance(step.change, ReplaceLearner) else step

    original = patch.set(Situation, "_admit", admit)
