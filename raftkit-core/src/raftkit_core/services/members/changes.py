"""Membership changes and leadership transfer. The engine decides; this module does the I/O around it, such as
contacting new members and waiting for them to catch up.

1. ``services/members/changes.py:MembershipChanges.change_membership`` enters the joint configuration (joint consensus),
   and leaves it again. First ``services/members/checks.py:MemberChecks`` lets new voters catch up, and tries new
   addresses.
2. ``engine/handlers/membership.py:MembershipHandler.change`` refuses a change after which the reachable voters would
   not be a quorum. Those that are being emptied do not count (``services/damage/quorum_check.py:QuorumCheck.survey``).
3. ``engine/membership_state.py:MembershipState.append`` makes a membership effective as soon as it is in the log.
4. ``engine/handlers/membership.py:MembershipHandler.tick`` completes the change if its caller has died.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager

import msgspec
from msgspec.structs import asdict, replace

from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers.membership import next_membership, voters_after
from raftkit_core.errors import (
    ChangeMembershipError,
    ConfigError,
    ForwardToLeader,
    IdentityError,
    InProgress,
    Outcome,
    OutcomeUnknown,
    QuorumNotEnough,
    RaftError,
    RPCError,
    RPCTimeout,
    TransferFailed,
    Unreachable,
    WaitTimeout,
)
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.network.shared import address_of
from raftkit_core.requests.forwarding import TRANSPORT_GRACE_SECONDS
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.inbox import ClientWrite
from raftkit_core.runtime.metrics import Wait
from raftkit_core.services.damage.quorum_check import QuorumCheck
from raftkit_core.services.members.checks import HELLO_TIMEOUT, CoreView, MemberChecks
from raftkit_core.services.members.links import Links
from raftkit_core.types.ids import NodeId, is_node_id
from raftkit_core.types.log_id import LogId, log_id_lt
from raftkit_core.types.membership import (
    AddNodes,
    AddVoterIds,
    AddVoters,
    ChangeMembers,
    Membership,
    Node,
    RemoveNodes,
    ReplaceAllNodes,
    ReplaceAllVoters,
    ReplaceLearner,
    SetNodes,
    with_client_split,
)
from raftkit_core.types.messages import HelloResponse
from raftkit_core.types.metrics import RaftMetrics, ServerState
from raftkit_core.types.operations import (
    AddLearner,
    ChangeMembership,
    ClientAddressSet,
    IfMembership,
    MembershipDone,
    SetClientAddress,
    TransferDone,
    TransferLeader,
)
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.util.tasks import as_future, clean_up
from raftkit_core.util.timeouts import CLOSE_SECONDS, bounded, within

log = logging.getLogger("raftkit.runtime")

MEMBERSHIP_TIMEOUT = 60.0
SURVEY_TIMEOUT = 4.0
"""A damaged voter answers only after the leader has refused its own request to rejoin."""


def _nobody() -> list[NodeId]:
    return []


class MembershipChanges:
    """Changes the membership through the engine. A new member is first asked for its store id, the unique id of its
    storage. The membership records that id, so that a member that has lost its data is recognised."""

    def __init__(
        self,
        host: ServiceHost,
        core: CoreView,
        identity: Identity,
        service: PeerService,
        network: RaftNetworkFactory,
        wait: Callable[[float], Wait],
        links: Links,
        quorum: QuorumCheck,
    ) -> None:
        self._quorum = quorum
        self._checks = MemberChecks(core, wait)
        self._is_beginning = False
        self._core = core
        self._links = links
        self._identity = identity
        self._service = service
        self._network = network
        self._wait = wait
        self.before_change: Callable[[Collection[NodeId], Collection[NodeId], float], Awaitable[None]] | None = None
        """Awaited with the ids that an operator's change is about to add and to remove, and a timeout."""
        host.handle(AddLearner, self._run_change, MembershipDone)
        host.handle(ChangeMembership, self._run_change, MembershipDone)
        host.handle(IfMembership, self._run_change, MembershipDone)
        host.handle(TransferLeader, self._run_transfer, TransferDone)
        host.handle(SetClientAddress, self._set_client_address, ClientAddressSet)

    async def _run_change(self, asked: AddLearner | ChangeMembership | IfMembership, timeout: float) -> MembershipDone:
        asked, only_if = (asked.operation, asked.log_id) if isinstance(asked, IfMembership) else (asked, None)
        change = self.add_learner if isinstance(asked, AddLearner) else self.change_membership
        done = await change(**asdict(asked), if_membership=only_if, timeout=timeout)
        assert done.membership is not None, "the result of a membership entry is its membership"
        return MembershipDone(done.log_id, done.membership)

    async def _run_transfer(self, operation: TransferLeader, timeout: float) -> TransferDone:
        return TransferDone(await self.transfer_leader(operation.to, timeout=timeout))

    @property
    def _id(self) -> NodeId:
        return self._core.engine.config.id

    async def ask_hello(self, node_id: NodeId, node: Node, timeout: float = MEMBERSHIP_TIMEOUT) -> HelloResponse:
        """Ask the node at ``node`` for its identity, over a new connection. Uses at most 2/3 of ``timeout``, so that
        time is left for the change itself. Raises: Unreachable, IdentityError."""
        client = self._network.connect(node_id, node, self._service)
        limit = min(HELLO_TIMEOUT * self._core.engine.config.timeout_factor, timeout * 2 / 3)
        try:
            hello: HelloResponse = await within(
                client.hello(limit), limit + TRANSPORT_GRACE_SECONDS, f"a hello to {node_id}"
            )
            return hello
        except IdentityError:
            raise
        except (RPCError, TimeoutError) as error:
            raise Unreachable(
                f"{node_id} at {node.peer} does not answer: {error}",
                hint=f"start it first: raftkit node run --id {node_id} …",
                outcome="not_applied",
            ) from error
        finally:
            closing = as_future(client.close())
            await clean_up(bounded(closing, CLOSE_SECONDS, f"node {self._id}: its connection to {node_id}"))

    async def add_learner(
        self,
        node_id: NodeId,
        node: Node,
        *,
        blocking: bool = True,
        bind: bool = True,
        if_membership: LogId | None = None,
        timeout: float,
    ) -> ClientWriteResponse:
        """See ``Raft.add_learner``."""
        _check_condition(if_membership)
        self.check_leader()
        node = self._network.canonical(checked_node(node))
        self._network.validate_address(node.peer)
        check_id_is_text(node_id)
        if not is_node_id(node_id):
            raise ChangeMembershipError(f"{node_id!r} is not a node id: use 1 to 63 of [A-Za-z0-9._-]")
        known = self._core.engine.effective.nodes.get(node_id)
        change: ChangeMembers = AddNodes({node_id: node})
        store_ids: dict[NodeId, str] = {}
        if bind and (known is None or known.store_id is None):
            store_ids[node_id] = (await self.ask_hello(node_id, node, timeout)).store_id
            if known is not None:
                # The node is a member already: replace its record, since its address may have changed.
                change = SetNodes({node_id: node})
        elif known is not None and known.store_id is not None and node_id != self._id:
            await self._checks.check_added_again(node_id, node, known, timeout)
        done = await self._change(
            change, retain=True, force=False, timeout=timeout, store_ids=store_ids, after=if_membership
        )
        if blocking and node_id != self._id:
            with after_first_step(if_membership, "applied"):
                await self._wait_caught_up(node_id, timeout)
        return done

    def check_leader(self) -> None:
        """Raise ``ForwardToLeader`` unless this node leads. Call it first: a follower may not know the current
        membership."""
        self._core.check_running()
        engine = self._core.engine
        if not engine.is_leader:
            leader = engine.known_leader
            node = None if leader is None else engine.effective.nodes.get(leader)
            named = f"{leader} does" if node is not None else "nobody is known to"
            raise ForwardToLeader(
                f"{self._id} does not lead; {named}",
                leader=leader if node is not None else None,
                leader_node=node,
                hint="ask the leader: raftkit leader show",
            )

    async def _wait_caught_up(self, node_id: NodeId, timeout: float, replaced: set[NodeId] | None = None) -> None:
        """With ``replaced``, wait only while one of those voters answers, because a dead one protects no data."""
        threshold = self._core.config.replication_lag_threshold

        def caught_up(m: RaftMetrics) -> bool:
            if m.state is not ServerState.LEADER or node_id not in m.membership.membership.nodes:
                return True
            if replaced is not None and replaced.isdisjoint(self._checks.answering()):
                return True
            peer = (m.replication or {}).get(node_id)
            return peer is not None and peer.matching is not None and peer.lag <= threshold

        latest = await self._wait(timeout).metrics(caught_up, f"the new member {node_id} to catch up")
        if latest.state is not ServerState.LEADER:
            raise ForwardToLeader(f"{self._id} lost leadership while {node_id} was catching up")
        if node_id not in latest.membership.membership.nodes:
            raise ChangeMembershipError(f"{node_id} was removed while it was catching up")

    async def change_membership(
        self,
        change: ChangeMembers | Iterable[NodeId],
        *,
        retain: bool = False,
        force: bool = False,
        if_membership: LogId | None = None,
        timeout: float,
    ) -> ClientWriteResponse:
        """See ``Raft.change_membership``."""
        _check_condition(if_membership)
        if not isinstance(change, ChangeMembers):
            change = ReplaceAllVoters(tuple(sorted(set(change))))
        self.check_leader()
        if isinstance(change, AddVoters | AddNodes | SetNodes | ReplaceAllNodes):
            nodes = {node_id: self._network.canonical(checked_node(node)) for node_id, node in change.nodes.items()}
            for node in nodes.values():
                self._network.validate_address(node.peer)
            change = replace(change, nodes=nodes)
        done = await self._change(change, retain=retain, force=force, timeout=timeout, after=if_membership)
        with after_first_step(if_membership):
            return await self._leave_joint(done, change, retain=retain, force=force, timeout=timeout)

    async def _leave_joint(
        self, done: ClientWriteResponse, change: ChangeMembers, *, retain: bool, force: bool, timeout: float
    ) -> ClientWriteResponse:
        """Run the second step of a change, if the first step led to a joint configuration. The leader also leaves a
        joint configuration by itself after an election timeout. It then keeps the removed voters as learners, and this
        step only has to remove those learners."""
        joint = done.membership
        if joint is None or not joint.is_joint:
            return done
        try:
            # Applying the same change to the joint configuration gives the final one, because the target is computed
            # from its newer voter set.
            return await self._change(change, retain=retain, force=force, timeout=timeout, after=done.log_id)
        except ChangeMembershipError:
            if self._core.engine.state.membership.effective.log_id == done.log_id:
                raise

        def has_left(m: RaftMetrics) -> bool:
            members = m.committed_membership
            return not members.membership.is_joint and log_id_lt(done.log_id, members.log_id)

        latest = await self._wait(timeout).metrics(has_left, "the joint configuration to be left")
        members = latest.committed_membership
        kept = set(joint.configs[0]).difference(*joint.configs[1:]).intersection(members.membership.learner_ids)
        if kept and not retain:
            return await self._change(RemoveNodes(tuple(sorted(kept))), retain=retain, force=force, timeout=timeout)
        assert members.log_id is not None, "it is later than the joint one"
        return ClientWriteResponse(members.log_id, None, members.membership)

    async def _change(
        self,
        change: ChangeMembers,
        *,
        retain: bool,
        force: bool,
        timeout: float,
        store_ids: Mapping[NodeId, str] | None = None,
        after: LogId | None = None,
    ) -> ClientWriteResponse:
        if store_ids is None:
            store_ids = await self._store_ids_for(change, timeout)
        engine = self._core.engine

        def planned() -> Membership | None:
            """The result of the change as things are now; None if the engine will refuse it."""
            result = next_membership(engine.state.membership, change, retain=retain, store_ids=store_ids)
            if not isinstance(result, Membership) or after not in (None, engine.state.membership.effective.log_id):
                return None
            self._checks.check_promotions(result)
            return result

        if not force and (result := planned()) is not None and result.is_joint and not engine.effective.is_joint:
            with self._beginning():
                await self._checks.wait_for_majority(result.configs[-1], timeout)
        keepers = _nobody if force else await self._find_keepers(change, timeout)
        lagging: list[NodeId] = []
        if (result := planned()) is not None:
            before = engine.effective
            if not force:
                await self._checks.check_moves(result, timeout)
                if before.voter_ids == (self._id,) and {self._id} < {*result.configs[-1]}:
                    await self._checks.check_is_reachable(address_of(self._network), result, timeout)
            lagging = self._checks.lagging(sorted({*result.voter_ids} - {*before.voter_ids}))
            if self.before_change is not None:
                added, removed = result.nodes.keys() - before.nodes.keys(), before.nodes.keys() - result.nodes.keys()
                await self.before_change(added, removed, timeout)
        elif isinstance(change, SetNodes | ReplaceAllNodes) and not force and not engine.state.membership.is_settled:
            # The other change may be committed before the engine sees this one, whose addresses are not checked.
            raise InProgress("another membership change is not committed yet", hint="wait a moment and try again")
        done = await self._propose(
            lambda engine, now: engine.handle_change_membership(
                change, retain=retain, force=force, store_ids=store_ids, after=after, keepers=keepers(), now=now
            ),
            timeout,
        )
        for node_id in lagging:
            log.warning("%s is promoted before it has caught up; until then it protects no data", node_id)
        return done

    @contextmanager
    def _beginning(self) -> Iterator[None]:
        """Raises: InProgress, so that of two simultaneous changes the first one wins."""
        self._check_none_begins()
        self._is_beginning = True
        try:
            yield
        finally:
            self._is_beginning = False

    def _check_none_begins(self) -> None:
        if self._is_beginning and not self._core.engine.effective.is_joint:
            raise InProgress("another membership change is beginning", hint="wait a moment and try again")

    async def _find_keepers(self, change: ChangeMembers | ReplaceLearner, timeout: float) -> Callable[[], list[NodeId]]:
        """See :meth:`QuorumCheck.survey`. Nobody is asked if the voters stay, or if the engine will refuse anyway.

        Raises: InProgress.
        """
        engine = self._core.engine
        voters = voters_after(engine.effective, change)
        self._check_none_begins()
        if voters is None or voters in engine.effective.configs:
            return _nobody
        answering = [each for each in self._core.in_contact() if each in voters]
        if len(answering) < (majority := len(voters) // 2 + 1):
            return _nobody
        seconds = min(SURVEY_TIMEOUT * engine.config.timeout_factor, timeout * 2 / 3)
        with self._beginning():
            return await self._quorum.survey(answering, majority, seconds)

    async def change_checked(
        self,
        change: ChangeMembers | ReplaceLearner,
        after: LogId | None,
        check: Callable[[], RaftError | None],
        proposed: Callable[[], None],
        *,
        timeout: float,
    ) -> None:
        """Leader only: make a change of autopilot. It is never forced, keeps demoted voters as learners, and bars no
        id. ``check`` may refuse it at the last moment, and ``proposed`` is called once it is in the log.

        Raises: as change_membership; the error that ``check`` returns.
        """
        keepers = await self._find_keepers(change, timeout)

        def propose(engine: Engine, now: float) -> LogId | RaftError:
            outcome = check() or engine.handle_change_membership(
                change, retain=True, force=False, store_ids={}, after=after, keepers=keepers(), now=now
            )
            if isinstance(outcome, LogId):
                proposed()
            return outcome

        done = await self._propose(propose, timeout)
        if isinstance(change, ReplaceAllVoters):
            await self._leave_joint(done, change, retain=True, force=False, timeout=timeout)

    async def _propose(
        self, append: Callable[[Engine, float], LogId | RaftError], timeout: float
    ) -> ClientWriteResponse:
        """Call ``append`` between two events of the engine, and wait until the entry that it appends is applied."""
        future: asyncio.Future[ClientWriteResponse] = asyncio.get_running_loop().create_future()
        deadline = self._core.clock.monotonic() + timeout

        def propose(engine: Engine, now: float) -> None:
            proposed = append(engine, now)
            if isinstance(proposed, LogId):
                self._core.waiting.wait_for_all(proposed, [ClientWrite([b""], [None], [future], [0.0], deadline)])
            elif not future.done():
                future.set_exception(proposed)

        self._core.call(self._core.event(propose), future=future)
        return await future

    async def _store_ids_for(self, change: ChangeMembers, timeout: float) -> dict[NodeId, str]:
        """Ask nodes that are added or become voters for the ids of their storage, if the membership has not recorded
        them yet."""
        nodes = self._core.engine.effective.nodes
        match change:
            case AddVoterIds(ids=ids) | ReplaceAllVoters(ids=ids):
                wanted = {node_id: nodes[node_id] for node_id in ids if node_id in nodes}
            case AddVoters(nodes=added):
                wanted = {node_id: nodes.get(node_id, node) for node_id, node in added.items()}
            case AddNodes(nodes=added) | SetNodes(nodes=added) | ReplaceAllNodes(nodes=added):
                wanted = {node_id: node for node_id, node in added.items() if node_id not in nodes}
            case _:
                wanted = {}
        found: dict[NodeId, str] = {}
        for node_id, node in wanted.items():
            if node.store_id is None:
                own = node_id == self._id
                found[node_id] = (
                    self._identity.current.store_id if own else (await self.ask_hello(node_id, node, timeout)).store_id
                )
        return found

    async def set_members(
        self,
        goal: Mapping[NodeId, Node] | Iterable[NodeId],
        *,
        if_membership: LogId | None = None,
        timeout: float,
        on_step: Callable[[str], None] | None = None,
    ) -> ClientWriteResponse:
        """See ``Raft.set_members``."""
        _check_condition(if_membership)
        report_step = (lambda _: None) if on_step is None else on_step
        named = goal.items() if isinstance(goal, Mapping) else ()
        nodes = {node_id: self._network.canonical(checked_node(node)) for node_id, node in named}
        voters = tuple(sorted(nodes)) or tuple(sorted(set(goal)))
        self.check_leader()
        known = self._core.engine.effective.nodes
        for node_id, node in nodes.items():
            if node_id in known:
                _check_addresses(node_id, node, self._network.canonical(known[node_id]))
        with ExitStack() as later_steps:
            for node_id, node in nodes.items():
                held = self._core.engine.effective.nodes.get(node_id)
                if held is None or held.store_id is None:
                    report_step(f"add {node_id} as a learner and let it catch up")
                    added = await self.add_learner(
                        node_id, node, blocking=False, if_membership=if_membership, timeout=timeout
                    )
                    later_steps.enter_context(after_first_step(if_membership))
                    if node_id != self._id:
                        await self._wait_caught_up(node_id, timeout)
                    if if_membership is not None and added.membership is not None:
                        effective = self._core.engine.state.membership.effective
                        if_membership = effective.condition_after(added.log_id, added.membership)
            self.check_leader()
            present = self._core.engine.effective
            for node_id in sorted({*voters}.intersection(present.learner_ids) - {self._id}):
                await self._wait_caught_up(node_id, timeout, replaced={*present.voter_ids} - {*voters})
            report_step(f"change the voters to {', '.join(voters)}")
            done = await self._change(
                ReplaceAllVoters(voters), retain=False, force=False, timeout=timeout, after=if_membership
            )
        if done.membership is not None and done.membership.is_joint:
            report_step("leave the joint configuration")
            with after_first_step(if_membership):
                done = await self._leave_joint(
                    done, ReplaceAllVoters(voters), retain=False, force=False, timeout=timeout
                )
        report_step("done")
        return done

    async def _set_client_address(self, operation: SetClientAddress, timeout: float) -> ClientAddressSet:
        """Leader only: set the client address of a member, if the membership has none.

        Raises: as change_membership; ChangeMembershipError if the node is not a member.
        """
        self.check_leader()
        node_id = operation.node_id
        known = self._core.engine.effective.nodes.get(node_id)
        if known is None:
            raise ChangeMembershipError(f"{node_id} is not a member")
        if known.client is None:
            await self.set_node(node_id, replace(known, client=operation.address), timeout)
        return ClientAddressSet()

    async def set_node(self, node_id: NodeId, node: Node, timeout: float) -> MembershipDone:
        """Leader only: replace the record of a member, without contacting it. Raises: as change_membership."""
        done = await self._change(SetNodes({node_id: node}), retain=True, force=False, timeout=timeout, store_ids={})
        assert done.membership is not None, "the result of a membership entry is its membership"
        return MembershipDone(done.log_id, done.membership)

    async def transfer_leader(self, to: NodeId | None = None, *, timeout: float, preparing: float = 0.0) -> NodeId:
        """Leader only: transfer leadership to ``to``. If ``to`` is None, try the voters that answer, the most
        up-to-date first, until one takes over. Returns the new leader's id. The members may take ``preparing`` seconds
        beyond ``timeout`` to connect to each other; by default they get a part of ``timeout``.

        Raises: ForwardToLeader, TransferFailed (this node accepts writes again).
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        await self._links.prepare_transfer(to, preparing or timeout / 2)
        if preparing:
            deadline = loop.time() + timeout
        try:
            left = round(deadline - loop.time(), 3)
            target: NodeId = await self._core.ask(left, self._core.event(Engine.handle_transfer_leader), to)

            def is_done(m: RaftMetrics) -> bool:
                return m.current_leader == target if to is not None else m.current_leader not in (None, self._id)

            latest = await self._wait(max(round(deadline - loop.time(), 3), 0.001)).metrics(
                is_done, f"{target} to lead"
            )
        except (RPCTimeout, WaitTimeout) as error:
            raise TransferFailed(
                f"leadership was not transferred in time: {error.message}",
                hint="it may still be; look at: raftkit status",
                outcome="unknown",
            ) from error
        assert latest.current_leader is not None, "the condition above holds"
        return latest.current_leader


def checked_node(node: object) -> Node:
    """Return ``node`` as the members will read it from the log. Raises: ConfigError if they could not."""
    hint = 'write Node("http://127.0.0.1:7401", tags={"zone": "b"})'
    if not isinstance(node, Node):
        raise ConfigError(f"a member must be a Node, not {type(node).__name__}", hint=hint)
    try:
        return with_client_split(msgspec.msgpack.decode(msgspec.msgpack.encode(node), type=Node))
    except (TypeError, ValueError, OverflowError, msgspec.MsgspecError) as error:
        raise ConfigError(f"the addresses and tags of a Node must be text: {error}", hint=hint) from None


def check_id_is_text(node_id: object) -> None:
    """Raises: ChangeMembershipError, as for a number, which other Raft libraries take."""
    if not isinstance(node_id, str):
        raise ChangeMembershipError(
            f"{node_id!r} is not a node id: an id is text, not {type(node_id).__name__}", hint='write "2" or "n2"'
        )


def _check_condition(if_membership: object) -> None:
    if if_membership is not None and not isinstance(if_membership, LogId):
        raise ConfigError(
            f"if_membership must be a LogId, not {type(if_membership).__name__}",
            hint="pass raft.metrics().value.membership.log_id",
        )


@contextmanager
def after_first_step(if_membership: LogId | None = None, outcome: Outcome = "unknown") -> Iterator[None]:
    """Wrap the later steps of a membership change. The first step has changed the membership, so their errors get
    ``outcome`` in place of ``not_applied``.

    If the change has the condition ``if_membership``, errors that cause a retry become ``OutcomeUnknown``. A retry
    would fail the condition, and wrongly report that nothing was changed.
    """
    try:
        yield
    except RaftError as error:
        if if_membership is None or not isinstance(error, ForwardToLeader | QuorumNotEnough | Unreachable):
            if error.outcome == "not_applied":
                error.outcome = outcome
            raise
        raise OutcomeUnknown(
            f"the change has begun, but this leader could not finish it: {error.message}",
            hint="see how far it got: raftkit member list",
        ) from error


def _check_addresses(node_id: NodeId, given: Node, known: Node) -> None:
    for named, held in ((given.peer, known.peer), (given.client, known.client_address)):
        if named is not None and named != held:
            raise ChangeMembershipError(
                f"the member {node_id} is at {held}, not at {named}; nothing was changed",
                hint="use its present address; change_membership(SetNodes({id: node})) gives a member another one",
            )
