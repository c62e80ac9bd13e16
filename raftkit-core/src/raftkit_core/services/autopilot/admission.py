"""Checks the announcements that a node receives, and keeps the recent ones on the leader.

A refusal changes nothing in the cluster. The leader calls a node back only after the other checks have passed, so a
stranger cannot make it call an address.
"""

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from raftkit_core.errors import BadRequest, ConfigError, Overloaded, RaftError
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.events import EventLog
from raftkit_core.runtime.views import PeersView
from raftkit_core.services.autopilot.planner import Announced, Observation
from raftkit_core.services.autopilot.policy import PolicyStore
from raftkit_core.types.autopilot import (
    MANAGED_TAG,
    MEMBERS_MAX,
    VOTE_TAG,
    Announcement,
    Applicant,
    AutopilotPolicy,
    tags_problem,
)
from raftkit_core.types.ids import NodeId, is_node_id
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import Node, with_set_priority
from raftkit_core.util.shell_words import shell_word

log = logging.getLogger("raftkit.runtime")

KEPT_MAX = 2 * MEMBERS_MAX
"""Number of announcements that the leader keeps; above it, the oldest refused one is dropped."""
KEPT_TIMEOUTS = 6
"""An announcement expires after this many call timeouts, unless the node repeats it."""
RATE_OF_ONE, RATE_OF_ALL = 32, 512
"""Announcements that a node accepts within one election timeout, from one process and from all together."""
ANNOUNCED_TEXT_MAX = 512

OFF = "autopilot is off; turn it on (raftkit autopilot set), or add the node by hand (raftkit member add)"


def call_timeout(core: PeersView) -> float:
    """Seconds to wait for a probe or a call back, each of which opens a new connection."""
    return max(core.engine.config.election_timeout_max, 1.0)


@dataclass(slots=True)
class _Received:
    """The latest announcement of one process. ``node`` is the record that it should have in the membership."""

    announcement: Announcement
    node: Node
    received_at: float
    refusal: str | None
    is_unverified: bool
    """Whether the node was refused without being called back."""


class Admission:
    """Decides which announcements the planner gets."""

    def __init__(
        self, core: PeersView, identity: Identity, network: RaftNetworkFactory, store: PolicyStore, events: EventLog
    ) -> None:
        self._core = core
        self._identity = identity
        self._network = network
        self._store = store
        self._events = events
        self._received: dict[tuple[NodeId, str], _Received] = {}
        """By node id and name of the process, in the order of their first announcements."""
        self._rates: Counter[tuple[NodeId, str]] = Counter()
        self._rates_since = float("-inf")

    # --- on every node ------------------------------------------------------------------------------------------------

    def check(self, announcement: Announcement) -> None:
        """Raises: BadRequest if the announcement is malformed; Overloaded if too many arrive."""
        node = announcement.node
        texts = (announcement.cluster, announcement.group, announcement.start, node.peer, node.store_id or "")
        optional = (text for text in (announcement.cluster_id, node.client) if text is not None)
        if not is_node_id(announcement.node_id) or not all(map(_is_text, (*texts, *optional))):
            raise BadRequest("an announcement has a malformed id, name or address")
        if (problem := tags_problem(node.tags)) is not None:
            raise BadRequest(problem)
        now = self._core.clock.monotonic()
        sender = (announcement.node_id, announcement.start)
        if now - self._rates_since >= self._core.engine.config.election_timeout_max:
            self._rates = Counter()
            self._rates_since = now
        if self._rates[sender] >= RATE_OF_ONE or self._rates.total() >= RATE_OF_ALL:
            raise Overloaded(f"{self._core.engine.config.id} gets too many announcements", hint="try again later")
        self._rates[sender] += 1

    def foreign(self, announcement: Announcement) -> str | None:
        """Why the announced node belongs to another cluster; None if it may belong to this one."""
        me = self._identity.current
        other = announcement
        for what, theirs, mine in (("cluster name", other.cluster, me.cluster), ("group", other.group, me.group)):
            if theirs != mine:
                return f"{other.node_id} has the {what} {theirs!r}, but {me.node_id} has {mine!r}"
        if me.cluster_id is not None and other.cluster_id not in (None, me.cluster_id):
            return f"{other.node_id} has data of cluster {other.cluster_id}, {me.node_id} of {me.cluster_id}"
        return None

    def keep_goodbye(self, announcement: Announcement) -> None:
        """Note that a read replica stops, in case this node becomes the leader before the replica is removed."""
        known = self._core.engine.effective.nodes.get(announcement.node_id)
        if announcement.intent != "leave" or known is None or VOTE_TAG not in known.tags:
            return
        if known.store_id == announcement.node.store_id and self.foreign(announcement) is None:
            self._keep(_Received(announcement, known, self._core.clock.monotonic(), None, is_unverified=False))

    # --- on the leader ------------------------------------------------------------------------------------------------

    async def receive(self, announcement: Announcement, observations: Mapping[NodeId, Observation]) -> str | None:
        """Check and keep an announcement. Returns why the node is refused; None if it is not."""
        now = self._core.clock.monotonic()
        node = self._network.canonical(replace(announcement.node, tags=announcement.node.tags | {MANAGED_TAG: "true"}))
        announcement = replace(announcement, node=node)
        refusal = self._refusal(announcement, self._store.policy, observations)
        received = _Received(announcement, node, now, refusal, is_unverified=refusal is not None)
        if refusal is None:
            await self._call_back(received)
        self._keep(received)
        return received.refusal

    def announced(
        self, policy: AutopilotPolicy, observations: Mapping[NodeId, Observation], *, dry_run: bool = False
    ) -> dict[NodeId, Announced]:
        """The announcements that ``policy`` admits now. A dry run assumes that the leader's pending calls to the
        announced nodes succeed."""
        admitted: dict[NodeId, Announced] = {}
        for received in self._recent():
            announcement = received.announcement
            if self._current_refusal(received, policy, observations, dry_run) is None:
                node = with_set_priority(received.node, self._core.engine.effective.nodes.get(announcement.node_id))
                admitted.setdefault(announcement.node_id, Announced(node, announcement.intent == "leave"))
        return admitted

    def applicants(self, policy: AutopilotPolicy | None, observations: Mapping[NodeId, Observation]) -> list[Applicant]:
        """The nodes that have announced themselves and that the membership does not record as they are. A refusal
        whose reason no longer holds is left out, although the node must ask again before it is admitted."""
        found = []
        for received in self._recent():
            node_id, node = received.announcement.node_id, received.node
            known = self._core.engine.effective.nodes.get(node_id)
            if known is None or (known.store_id, known.peer) != (node.store_id, node.peer):
                refusal = self._current_refusal(received, policy, observations, dry_run=True)
                found.append(Applicant(id=node_id, peer=node.peer, refusal=refusal))
        return sorted(found, key=lambda applicant: applicant.id)

    def has_announced(self, node_id: NodeId) -> bool:
        return any(received.announcement.node_id == node_id for received in self._recent())

    def _current_refusal(
        self,
        received: _Received,
        policy: AutopilotPolicy | None,
        observations: Mapping[NodeId, Observation],
        dry_run: bool,
    ) -> str | None:
        """Check a kept announcement again, because the policy, the members and their health may have changed."""
        earlier = None if dry_run and received.is_unverified else received.refusal
        return self._refusal(received.announcement, policy, observations) or earlier

    def _refusal(
        self, announcement: Announcement, policy: AutopilotPolicy | None, observations: Mapping[NodeId, Observation]
    ) -> str | None:
        """Run the checks that need no call back. The texts have no times, so that a repeated refusal is equal."""
        node_id, node = announcement.node_id, announcement.node
        if (foreign := self.foreign(announcement)) is not None:
            return foreign
        try:
            self._network.validate_address(node.peer)
        except ConfigError as error:
            return error.message
        known = self._core.engine.effective.nodes.get(node_id)
        if known is not None:
            return self._member_refusal(announcement, known, policy, observations[node_id])
        if node_id in self._store.barred:
            return (
                f"{node_id} was removed by an operator;"
                f" to take it back: raftkit member add {node_id} {shell_word(node.peer)}"
            )
        if policy is None:
            return self._store.held or OFF
        if not policy.admits(node_id) and node_id not in self._store.listed:
            if (gone := self._replaced_by(announcement)) is not None:
                seen = observations[gone]
                if not seen.answers and seen.silent_ms >= policy.replace_after_ms:
                    return None
                return f"{node_id} replaces {gone} only once that was silent for {policy.replace_after_ms / 1000:g} s"
            unlisted = "is not in the leader's initial_cluster, and " if self._store.listed else ""
            return f"{node_id} {unlisted}matches no pattern of admit ({', '.join(policy.admit) or 'there is none'})"
        return None

    def _replaced_by(self, announcement: Announcement) -> NodeId | None:
        """The one voter in whose place the node stands in its own list. That list counts, because after a loss no
        survivor may restart to read a new one."""
        voters = set(self._core.engine.effective.voter_ids)
        listed = set(announcement.listed or ())
        if self._store.listed and listed - voters == {announcement.node_id} and len(voters - listed) == 1:
            return (voters - listed).pop()
        return None

    def _member_refusal(
        self, announcement: Announcement, known: Node, policy: AutopilotPolicy | None, seen: Observation
    ) -> str | None:
        node_id, node = announcement.node_id, announcement.node
        if known.store_id is None and self._core.engine.effective.is_voter(node_id):
            return f"{node_id} is a voter with no recorded store, so autopilot cannot tell whether this is that node"
        if known.store_id is None and node.peer == known.peer:
            return None  # a learner after ``raftkit recover``, which waits for any store at its address
        if node.store_id == known.store_id:
            progress = (self._core.engine.progress or {}).get(node_id)
            acknowledged = -1 if progress is None or seen.answers else index_of(progress.matching)
            if node.peer != known.peer and announcement.last_log_index < acknowledged:
                return f"this is an outdated copy of the data of {node_id}: it lacks entries that {node_id} has stored"
            return None
        if node.peer != known.peer and seen.answers:
            return f"{node_id} is a live member at {known.peer}; give this node an id of its own"
        if policy is None:
            return f"{node_id} is a member with another store, and autopilot is off: raftkit member rejoin {node_id}"
        if node.peer != known.peer and seen.silent_ms < policy.replace_after_ms:
            seconds = policy.replace_after_ms / 1000
            return f"{node_id} is a member at {known.peer}, and has not yet been silent for {seconds:g} s"
        return None

    async def _call_back(self, received: _Received) -> None:
        """Check that the announcing process answers at its address, and no copy of it at the member's former one. The
        handshake also compares the protocol versions and the feature versions."""
        announcement = received.announcement
        node = received.node
        peers = self._core.peers
        node_id = announcement.node_id
        timeout = call_timeout(self._core)
        known = self._core.engine.effective.nodes.get(node_id)
        if known is not None and known.store_id == node.store_id:
            former = None if known.peer == node.peer else await peers.who_answers(node_id, known, timeout)
            if former is not None and former.store_id == node.store_id and former.start != announcement.start:
                received.refusal = f"{node_id} is a live member at {known.peer}; this node runs on a copy of its data"
                return
            if known.peer == node.peer or (former is not None and former.start == announcement.start):
                # The recorded addresses work, and an operator may have chosen them.
                node = received.node = replace(known, tags=node.tags)
        if announcement.start == self._identity.start and known is not None and known.peer == node.peer:
            return  # the leader itself, which need not reach its own address
        try:
            hello = await peers.hello(node_id, node, timeout)
        except (RaftError, TimeoutError) as error:
            received.refusal = f"the leader's call to {node.peer} failed: {error}"
            return
        if (hello.store_id, hello.start) != (node.store_id, announcement.start):
            received.refusal = f"another process answers as {node_id} at {node.peer}"

    def _keep(self, received: _Received) -> None:
        announcement = received.announcement
        key = (announcement.node_id, announcement.start)
        before = self._received.get(key)
        if before is not None and before.announcement.intent == "leave" and announcement.intent == "join":
            return  # a stopping process does not come back; this announcement was overtaken
        if received.refusal is None:
            # This process answers at its address, so earlier ones at that address have ended.
            self._received = {
                other: kept
                for other, kept in self._received.items()
                if other == key or other[0] != key[0] or kept.node.peer != received.node.peer
            }
        elif before is None or before.refusal != received.refusal:
            text = f"refuses {announcement.node_id} at {received.node.peer}: {received.refusal}"
            log.info("node %s %s", self._core.engine.config.id, text)
            self._events.add("autopilot", text)
        self._events.counters.announcements_refused += received.refusal is not None
        self._received[key] = received
        if len(self._recent()) > KEPT_MAX:
            del self._received[min(self._received, key=lambda each: self._received[each].refusal is None)]

    def _recent(self) -> list[_Received]:
        horizon = self._core.clock.monotonic() - KEPT_TIMEOUTS * call_timeout(self._core)
        self._received = {key: kept for key, kept in self._received.items() if kept.received_at >= horizon}
        return [kept for kept in self._received.values() if not self._is_disproved(kept)]

    def _is_disproved(self, received: _Received) -> bool:
        """Whether the member's recorded store has answered since another store was admitted under its id."""
        engine = self._core.engine
        node_id = received.announcement.node_id
        known, acked_at = engine.effective.nodes.get(node_id), engine.acked_at(node_id)
        if known is None or acked_at is None or received.refusal is not None:
            return False
        if known.store_id is None and known.peer == received.node.peer:
            return False  # no store is recorded, and the answers come from the announced node
        return known.store_id != received.node.store_id and acked_at > received.received_at


def _is_text(text: str) -> bool:
    return 0 < len(text) <= ANNOUNCED_TEXT_MAX and text.isprintable()
