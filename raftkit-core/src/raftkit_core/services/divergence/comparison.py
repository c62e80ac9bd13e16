"""The leader compares the states of all members every second, and tells them which members have diverged.

Each node keeps a running hash of its commands' results (outcomes), which reveals a command that nodes applied
differently. A digest, a hash of the whole state, also reveals data that changed without a command; it costs more, so it
is computed less often.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import RaftError
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.leadership import Leadership
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import WriteLimitView
from raftkit_core.services.divergence.member import Member
from raftkit_core.services.divergence.verdicts import Alarms, Finding, agreeing, judge
from raftkit_core.services.members.changes import MembershipChanges
from raftkit_core.system.commands import SetFoundWrong
from raftkit_core.system.machine import FOUND_WRONG_LEVEL, SYSTEM_MACHINE, system_payload
from raftkit_core.types.divergence import DIGEST, OUTCOMES, UNEQUAL_START_ADVICE, Divergence, describe_unequal_start
from raftkit_core.types.ids import NodeId
from raftkit_core.types.operations import CompareState, StateReport
from raftkit_core.types.soundness import flaws, has_other_replay
from raftkit_core.util.timeouts import in_step

log = logging.getLogger("raftkit.runtime")

COMPARISON_PAUSE_SECONDS = 1.0
IDLE_COMPARISON_HEARTBEATS = 10
"""While nothing is applied, at least this many heartbeat intervals pass between two comparisons. So a longer heartbeat
interval lowers the whole cost of an idle cluster."""
STATE_REPORT_TIMEOUT = 1.0
FORMER_MEMBERS_MAX = 32
SEARCH_SECONDS = 0.5
"""Time limit in seconds for finding the first entry whose result differs between two nodes."""


class Comparison:
    """The leader's job that compares the members' states."""

    def __init__(
        self, host: ServiceHost, core: WriteLimitView, identity: Identity, member: Member, members: MembershipChanges
    ) -> None:
        self._core = core
        self._identity = identity
        self._member = member
        self._host = host
        self._members = members
        self._id = core.engine.config.id
        self._equal_digests: dict[NodeId, int] = {}
        """For each node, the last log index at which the hash of its whole state raised no alarm. A later divergence
        must have begun after that index."""
        self._needs_digest = False
        self._explained: str | None = None
        self._agreed_index: int | None = None
        """The log index at which the last comparison found all members in contact equal; None if it did not."""
        self._idle_until = 0.0
        self._proposed: set[tuple[str | None, Divergence]] | None = None
        """The record of wrong nodes that this node has proposed last, unless it has applied it."""
        self._findings: dict[tuple[NodeId, str | None], Finding] = {}
        """What this leadership has learned of each member, by its id and the id of its store."""
        self._unfit_peers: frozenset[NodeId] = frozenset()
        host.while_leading(self._run, "comparison")

    def finding(self, node: NodeId) -> Finding:
        """Leader only: what is known of the state of the member ``node``."""
        vitals, agrees = self._findings.get((node, self._core.engine.effective.nodes[node].store_id), Finding())
        own = self._member.vitals()
        if node == self._id:
            return Finding(own, agrees=True)
        wrong = self._member.found_wrong(node) or (vitals.divergence if has_other_replay(vitals) else None)
        return Finding(replace(vitals, divergence=wrong, is_cluster_full=own.is_cluster_full), agrees)

    async def ask(self, node: NodeId, request: CompareState) -> StateReport | None:
        """Ask ``node`` for the hashes of its state; return None if the call fails. Raises: Fatal if this node has
        stopped."""
        self._core.check_running()
        try:
            timeout = STATE_REPORT_TIMEOUT * self._core.engine.config.timeout_factor
            report: StateReport = await self._host.ask(node, request, timeout)
        except Exception:  # whatever the transport raises, a check must not stop the node
            return None
        return report

    async def _ask_all(self, nodes: Iterable[NodeId], request: CompareState) -> dict[NodeId, StateReport]:
        asked = list(nodes)
        reports = await asyncio.gather(*(self.ask(node, request) for node in asked))
        return {node: report for node, report in zip(asked, reports, strict=True) if report is not None}

    async def _run(self, leadership: Leadership) -> None:
        core = self._core
        try:
            while True:
                seconds = core.engine.config.heartbeat_interval if self._must_not_lead() else COMPARISON_PAUSE_SECONDS
                await asyncio.sleep(in_step(seconds))
                if core.worker.system.hashes_outcomes and not self._is_idle():
                    await self._compare()
                    if self._must_not_lead():
                        await self._transfer_leadership()
        finally:
            self._findings = {}
            self._agreed_index = None
            self._unfit_peers = frozenset()

    def _name_unfit_peers(self) -> None:
        """The engine chooses the target of a transfer, but does not know the peers' vitals."""
        unfit = frozenset(node for (node, _), each in self._findings.items() if flaws(each.vitals, as_leader=True))
        if unfit != self._unfit_peers:
            self._unfit_peers = unfit
            self._core.notify(self._core.event(Engine.handle_unfit_peers), unfit)

    def _must_not_lead(self) -> bool:
        return self._core.isolated is not None or self._member.found_wrong(self._id) is not None

    def _is_idle(self) -> bool:
        return self._core.worker.applied_index == self._agreed_index and self._core.clock.monotonic() < self._idle_until

    async def _compare(self) -> None:
        engine, nodes = self._core.engine, self._core.in_contact()
        if len(nodes) == 1 and not self._member.alarms:
            return
        # No node has applied entries beyond the leader's last one, so every node can still hash its state at exactly
        # that index.
        digest_index = engine.state.log.last_index if self._member.is_digest_due or self._needs_digest else None
        index = self._core.worker.applied_index
        idle_seconds = IDLE_COMPARISON_HEARTBEATS * engine.config.heartbeat_interval - COMPARISON_PAUSE_SECONDS / 2
        self._idle_until = self._core.clock.monotonic() + idle_seconds
        stores = {node: each.store_id for node, each in engine.effective.nodes.items()}
        is_full = self._core.write_limit.refusal is not None
        reports = await self._ask_all(nodes, CompareState(index, digest_index, is_cluster_full=is_full))
        # Start from the known alarms: all those of this leader and of the log, and those that each node reports about
        # itself, which an earlier leader may have raised.
        known = [each for node, report in reports.items() for each in report.alarms if node in (self._id, each.node)]
        known += self._member.recorded_alarms
        alarms = {(each.node, each.check): each for each in known if each.node in engine.effective.nodes}
        alarms, agree = await self._compare_outcomes(alarms, reports)
        alarms = self._compare_digests(alarms, reports)
        verdict = [alarms[key] for key in sorted(alarms)]
        earlier, self._findings = self._findings, {}
        for node, store_id in stores.items():
            before = earlier.get((node, store_id), Finding())
            if node in reports:
                self._findings[node, store_id] = Finding(reports[node].vitals, agree.get(node, before.agrees))
            else:  # it may answer heartbeats all the same, and must not be promoted on an old report
                self._findings[node, store_id] = Finding(before.vitals, agrees=False)
        self._name_unfit_peers()
        self._explain(verdict, reports)
        is_quiet = not verdict and not any(flaws(each.vitals) for each in reports.values())
        self._agreed_index = index if is_quiet and len(_hashes_at(index, reports)) == len(nodes) else None
        if not engine.is_leader:
            return
        if outdated := [node for node, report in reports.items() if report.alarms != verdict]:
            telling = self._ask_all(outdated, CompareState(-1, alarms=verdict, stores=stores))
            await asyncio.gather(telling, self._record(verdict, stores))
        else:
            await self._record(verdict, stores)

    def _explain(self, verdict: list[Divergence], reports: Mapping[NodeId, StateReport]) -> None:
        """Log once if the alarms come from data that members had before the cluster was bootstrapped."""
        cause = describe_unequal_start({node: each.vitals.initial_digest for node, each in reports.items()})
        if verdict and cause not in (None, self._explained):
            self._explained = cause
            log.error("node %s: %s; %s", self._id, cause, UNEQUAL_START_ADVICE)

    async def _record(self, verdict: list[Divergence], stores: Mapping[NodeId, str | None]) -> None:
        """Write to the log who was found wrong, if that has changed. A former member stays on record for a while,
        because it may come back with its data."""
        core = self._core
        system = core.worker.system
        cluster_id = self._identity.current.cluster_id or ""
        if system.level(SYSTEM_MACHINE) < FOUND_WRONG_LEVEL:
            return
        before = system.found_wrong.alarms if system.found_wrong.cluster_id == cluster_id else ()
        former = [(store_id, each) for store_id, each in before if each.node not in stores][-FORMER_MEMBERS_MAX:]
        wrong = [(stores[each.node], each) for each in verdict if each.is_minority and each.node in stores]
        record = {*former, *wrong}
        # The last proposal may be committed but not applied here, if this node's state machine hangs.
        if record != set(before) or self._proposed not in (None, record):
            self._proposed = record
            with suppress(RaftError):  # the next comparison tries again
                await core.propose(system_payload(SetFoundWrong(cluster_id, (*former, *wrong))), STATE_REPORT_TIMEOUT)
                self._proposed = None

    async def _compare_outcomes(
        self, alarms: Alarms, reports: Mapping[NodeId, StateReport]
    ) -> tuple[Alarms, dict[NodeId, bool]]:
        """Return the new alarms, and for each node that could be compared whether it agrees with a trusted voter."""
        agree: dict[NodeId, bool] = {}
        for index in sorted({each.index for each in reports.values() if each.outcome_hash is not None}):
            hashes = _hashes_at(index, reports)
            if ahead := [node for node, each in reports.items() if each.index > index]:
                hashes |= _hashes_at(index, await self._ask_all(ahead, CompareState(index)))
            before, alarms = alarms, judge(alarms, OUTCOMES, index, hashes, self._core.engine.effective)
            for key in sorted(alarms.keys() - before.keys()):
                others = [node for node in hashes if hashes[node] != hashes[key[0]]]
                alarms[key] = await self._narrowed(
                    alarms[key], min(others, key=lambda node: (node, OUTCOMES) in alarms)
                )
            agree |= agreeing(hashes, alarms, self._core.engine.effective)
        return alarms, agree

    async def _narrowed(self, alarm: Divergence, other: NodeId) -> Divergence:
        """Return ``alarm`` with a narrower range of suspect entries. Searches for the first entry whose result differs
        between the node of ``alarm`` and ``other``, as far back as both have kept their hashes."""
        low, high = -1, alarm.last_index
        with suppress(TimeoutError):
            async with asyncio.timeout(SEARCH_SECONDS):
                while high - low > 1:
                    middle = (low + high) // 2
                    hashes = _hashes_at(middle, await self._ask_all((alarm.node, other), CompareState(middle)))
                    if len(set(hashes.values())) == 2:
                        high = middle
                        continue
                    low = middle
                    if len(hashes) == 2:
                        alarm = replace(alarm, first_index=middle + 1)
        return alarm

    def _compare_digests(self, alarms: Alarms, reports: Mapping[NodeId, StateReport]) -> Alarms:
        taken = {node: each.digest for node, each in reports.items() if each.digest is not None}
        index = max((at for at, _ in taken.values()), default=0)
        digests = {node: digest for node, (at, digest) in taken.items() if at == index}
        before, alarms = alarms, judge(alarms, DIGEST, index, digests, self._core.engine.effective)
        for node in digests:
            if (node, DIGEST) not in alarms and len(digests) > 1:
                self._equal_digests[node] = index
            elif (node, DIGEST) in alarms.keys() - before.keys():
                first = min(self._equal_digests.get(node, -1) + 1, index)
                alarms[node, DIGEST] = replace(alarms[node, DIGEST], first_index=first)
        # If a node was reported for a differing state hash (digest) and sent no digest this time, ask for digests again
        # in the next round. The node may have been restarted or replaced, and its alarm should then end soon.
        is_waited_for = any((node, DIGEST) in alarms and node not in digests for node in reports)
        self._needs_digest = is_waited_for and self._id in digests
        return alarms

    async def _transfer_leadership(self) -> None:
        """Transfer leadership from this diverged node to a healthy voter that has no alarm. A diverged node still
        starts elections, because it may have the longest log. So it may be elected again, and must then repeat the
        transfer."""
        engine = self._core.engine
        named = {each.node for each in self._member.alarms}
        for node in self._core.in_contact():
            if node not in engine.effective.nodes or flaws(vitals := self.finding(node).vitals) or vitals.divergence:
                continue  # a futile attempt would hold up all writes
            if engine.is_leader and engine.effective.is_voter(node) and node not in named:
                with suppress(RaftError):
                    await self._members.transfer_leader(node, timeout=2 * engine.config.election_timeout_max)


def _hashes_at(index: int, reports: Mapping[NodeId, StateReport]) -> dict[NodeId, int]:
    found = {node: each.outcome_hash for node, each in reports.items() if each.index == index}
    return {node: each for node, each in found.items() if each is not None}
