"""Membership changes: computes and proposes the next membership (joint consensus, Raft paper, section 6).

The old and the new voters must never be able to decide separately. So voters change only through a joint configuration,
and a change is proposed only after the previous one and the leader's first entry are committed.
"""

from collections.abc import Collection, Mapping

from raftkit_core.engine.handlers.leader import LeaderHandler
from raftkit_core.engine.leader import Leader
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.engine.parts import EngineParts
from raftkit_core.errors import (
    ChangeMembershipError,
    EmptyMembership,
    InProgress,
    LearnerNotFound,
    MembershipChanged,
    NotAllowed,
    NotInMembers,
    QuorumWouldBeLost,
    RaftError,
    StoreIdChange,
)
from raftkit_core.types.entry import MEMBERSHIP, encode_membership
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, log_id_lt
from raftkit_core.types.membership import (
    AddNodes,
    AddVoterIds,
    AddVoters,
    ChangeMembers,
    Membership,
    Node,
    RemoveNodes,
    RemoveVoters,
    ReplaceAllNodes,
    ReplaceAllVoters,
    ReplaceLearner,
    SetNodes,
)


class MembershipHandler:
    """Membership changes on the leader."""

    def __init__(self, parts: EngineParts, leader: LeaderHandler) -> None:
        self._parts = parts
        self._leader = leader

    def refuse_first(self, membership: Membership) -> RaftError | None:
        """Return the error that forbids initializing this node with ``membership``; None if it is allowed."""
        parts = self._parts
        if not parts.state.is_pristine:
            return NotAllowed(
                f"{parts.config.id} is initialized already: last log {parts.state.log.last}, vote {parts.state.vote}",
                hint="look at it: raftkit status",
            )
        if not membership.is_voter(parts.config.id):
            return NotInMembers(
                f"{parts.config.id} is not among the voters {', '.join(membership.voter_ids)}",
                hint=f"ask one of them, or add {parts.config.id}",
            )
        bound = membership.nodes[parts.config.id].store_id
        if bound is not None and bound != parts.config.store_id:
            return NotInMembers(
                f"the membership names store {bound} for {parts.config.id}, this is store {parts.config.store_id}",
                hint="leave the store id out: initialize asks every member for its own",
            )
        return None

    def change(
        self,
        change: ChangeMembers | ReplaceLearner,
        *,
        retain: bool,
        force: bool,
        store_ids: Mapping[NodeId, str],
        now: float,
        after: LogId | None = None,
        keepers: Collection[NodeId] | None = None,
    ) -> LogId | RaftError:
        """Propose the membership that results from ``change``. Returns the log id of its entry, or the error that
        refuses the change."""
        parts = self._parts
        refusal = self._leader.refusal(now)
        if refusal is not None:
            return refusal
        leader = parts.leader
        assert leader is not None
        state = parts.state.membership
        if log_id_lt(parts.state.committed, leader.noop_log_id):
            return InProgress("the leader's own first entry is not committed yet", hint="wait a moment and try again")
        if after is not None and after != state.effective.log_id:
            return MembershipChanged(f"the membership is {state.effective.log_id}, not {after}; nothing was changed")
        membership = next_membership(state, change, retain=retain, store_ids=store_ids)
        if isinstance(membership, RaftError):
            return membership
        if not force:
            lost = self._lost_quorum(leader, membership, now) or self._lost_data(membership.configs[-1], keepers)
            if lost is not None:
                return lost
        return self._leader.write(MEMBERSHIP, [encode_membership(membership)], now)

    def tick(self, leader: Leader, now: float) -> None:
        """Finish a membership change that has stayed in its joint configuration for an election timeout.

        The caller that requested the change normally finishes it, but may have died. Removed voters stay as learners,
        because only that caller knows whether to remove them.
        """
        members = self._parts.effective
        if members.is_joint and now - leader.membership_since >= self._parts.config.election_timeout_max:
            self.change(ReplaceAllVoters(members.configs[-1]), retain=True, force=False, store_ids={}, now=now)

    def _lost_quorum(self, leader: Leader, membership: Membership, now: float) -> QuorumWouldBeLost | None:
        """Return an error unless, in every configuration of ``membership``, a majority of the voters has responded
        recently. Without such a majority the cluster would stop as soon as the membership is appended."""
        config = self._parts.config
        horizon = now - config.election_timeout_max
        answering = {config.id} | {node for node, at in leader.acked_at.items() if at >= horizon}
        for voters in membership.configs:
            reached = [voter for voter in voters if voter in answering]
            if 2 * len(reached) <= len(voters):
                silent = ", ".join(voter for voter in voters if voter not in answering)
                return QuorumWouldBeLost(
                    f"of the voters {', '.join(voters)} only {len(reached)} answer; silent: {silent}",
                    hint="start them first, or force the change: force=True",
                )
        return None

    def _lost_data(self, voters: tuple[NodeId, ...], keepers: Collection[NodeId] | None) -> QuorumWouldBeLost | None:
        """A node that is being emptied goes on answering for some seconds, but its vote is as good as gone."""
        if keepers is None or voters in self._parts.effective.configs:
            return None
        unsure = [voter for voter in voters if voter not in keepers]
        if 2 * len(unsure) < len(voters):
            return None
        return QuorumWouldBeLost(
            f"of the voters {', '.join(voters)} only {len(voters) - len(unsure)} will certainly keep their data;"
            f" being emptied, or silent: {', '.join(unsure)}",
            hint="let raftkit node rejoin end there, and try again when they are back: raftkit status",
        )


def next_membership(
    state: MembershipState, change: ChangeMembers | ReplaceLearner, *, retain: bool, store_ids: Mapping[NodeId, str]
) -> Membership | ChangeMembershipError:
    """Return the membership that results from ``change``, or the error that refuses the change.

    The change applies to the *last* configuration of the membership. So the same change, repeated on the joint
    membership, yields the final membership with one configuration.

    ``store_ids`` maps nodes to the store ids (the ids of their stored data) that they reported. These are recorded for
    members that are new or have no store id yet.
    """
    if not state.is_settled:
        return InProgress(
            f"a membership change at {state.effective.log_id} is not committed yet", hint="wait a moment and try again"
        )
    current = state.effective.membership
    nodes = _apply_to_nodes(current, change)
    if isinstance(nodes, ChangeMembershipError):
        return nodes
    for node_id, store_id in store_ids.items():
        node = nodes.get(node_id)
        # Record the store id (the id of its stored data) that a new member reported, even if the caller gave another
        # one. Never replace the store id of an existing member: that would hide a loss of its data.
        if node is not None and (node.store_id is None or node_id not in current.nodes):
            nodes[node_id] = _bind(node, store_id)
    configs: tuple[tuple[NodeId, ...], ...] = current.configs
    goal = voters_after(current, change)
    if goal is not None:
        if not goal:
            return EmptyMembership("the change would leave no voter", hint="keep at least one voter")
        configs = (goal,) if goal in current.configs else (current.configs[-1], goal)
        if not retain:
            left = {voter for config in configs for voter in config}
            for node_id in current.voter_ids:
                if node_id not in left:
                    nodes.pop(node_id, None)
    for config in configs:
        for voter in config:
            if voter not in nodes:
                return LearnerNotFound(
                    f"{voter} is not a member", hint=f"add it first: raftkit member add {voter} ADDRESS"
                )
    try:
        return Membership.of(configs, nodes)
    except ValueError as error:
        return ChangeMembershipError(str(error))


def _bind(node: Node, store_id: str) -> Node:
    return Node(node.peer, node.client, store_id, node.tags)


def voters_after(current: Membership, change: ChangeMembers | ReplaceLearner) -> tuple[NodeId, ...] | None:
    """The voters after ``change``; None if it does not affect voters."""
    last = set(current.configs[-1]) if current.configs else set()
    match change:
        case AddVoterIds(ids=ids):
            return tuple(sorted(last | set(ids)))
        case AddVoters(nodes=nodes):
            return tuple(sorted(last | set(nodes)))
        case RemoveVoters(ids=ids):
            return tuple(sorted(last - set(ids)))
        case ReplaceAllVoters(ids=ids):
            return tuple(sorted(set(ids)))
        case _:
            return None


def _apply_to_nodes(
    current: Membership, change: ChangeMembers | ReplaceLearner
) -> dict[NodeId, Node] | ChangeMembershipError:
    nodes = dict(current.nodes)
    match change:
        case AddVoters(nodes=added) | AddNodes(nodes=added):
            for node_id, node in added.items():
                nodes.setdefault(node_id, node)
        case SetNodes(nodes=added):
            for node_id, node in added.items():
                known = nodes.get(node_id)
                # Keep the store id of an existing member. If the id could be replaced here, a voter that lost its data
                # would count towards quorums again.
                nodes[node_id] = node if known is None else Node(node.peer, node.client, known.store_id, node.tags)
        case ReplaceLearner(id=node_id, node=node):
            if current.is_voter(node_id):
                return StoreIdChange(f"{node_id} is a voter, so its store must not change")
            nodes[node_id] = node
        case RemoveNodes(ids=ids):
            for node_id in ids:
                if current.is_voter(node_id):
                    return LearnerNotFound(
                        f"{node_id} is a voter", hint=f"make it a learner first: raftkit member demote {node_id}"
                    )
                nodes.pop(node_id, None)
        case ReplaceAllNodes(nodes=replacement):
            for node_id, node in replacement.items():
                known = current.nodes.get(node_id)
                if known is not None and current.is_voter(node_id) and node.store_id not in (None, known.store_id):
                    return StoreIdChange(
                        f"{node_id} is a voter bound to store {known.store_id}",
                        hint=f"raftkit member rejoin {node_id}",
                    )
            nodes = {
                node_id: node
                if (known := current.nodes.get(node_id)) is None
                else Node(node.peer, node.client, known.store_id, node.tags)
                for node_id, node in replacement.items()
            }
        case _:
            pass
    return nodes
