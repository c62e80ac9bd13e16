"""Takes a backup of a running cluster: asks its nodes for a snapshot, the healthy ones first, until one gives it.

It needs only the nodes' statuses.
"""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from raftkit_core.admin.collect import PER_NODE_S, collect_status, find_outsiders
from raftkit_core.admin.health import ClusterStatus, split_sentence
from raftkit_core.admin.member_address import Anonymous, MemberAddress, Nodes, is_about_ca
from raftkit_core.admin.snapshot_source import SNAPSHOT_POLL_SECONDS, Source
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import (
    AccessDenied,
    Diverged,
    IdentityError,
    NotFound,
    QuorumNotEnough,
    RaftError,
    StorageError,
    Unreachable,
    WaitTimeout,
)
from raftkit_core.storage.snapshot_format import SavedSnapshot, SnapshotCheck
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.log_id import index_of
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.loop_thread import start_in_thread
from raftkit_core.util.new_files import new_file_in_thread
from raftkit_core.util.timeouts import checked_timeout

log = logging.getLogger("raftkit")

CATCH_UP_SECONDS = 5.0
"""Seconds to wait for a node to apply the leader's last entry, before the leader is looked up again. A new leader may
have overwritten that entry."""
NEXT_SOURCE_SECONDS = 60.0
"""If a node has not written its snapshot after this time, the next node is asked as well."""
COMPARISON_SECONDS = 2.5
"""Time in which the leader compares what the members have applied, and raises the alarm if it differs."""
STALE_HINT = "to save what one node has, which may lack acknowledged writes: raftkit snapshot save --stale"


@dataclass(frozen=True)
class Taken:
    """A verified snapshot and its node. ``alarm`` is set if the node's state is in doubt."""

    node: NodeStatus
    saved: SavedSnapshot
    alarm: Divergence | None


@dataclass
class Backup:
    """One run of ``snapshot save``. ``endpoints`` are the addresses that the user gave, and ``node`` the member that
    the user chose. If the backup ``displaces`` older ones, it first waits for the next comparison of the states."""

    client: Nodes
    endpoints: Sequence[str]
    wait_s: float
    timeout_s: float
    warn: Callable[[str], None]
    anonymous: Anonymous | None = None
    node: str | None = None
    is_stale: bool = False
    displaces: bool = False
    is_final: bool = False
    """Set this once bytes have gone where they cannot be taken back. No other node is then tried."""

    async def take[T](self, store: Callable[[Source], Awaitable[T]]) -> T:
        """Call ``store`` with each node that has a fitting snapshot, until it succeeds. It must use :meth:`download`.

        Raises: the error of the first node, if all fail.
        """
        cluster = await (self._look() if self.is_stale else self._look_until_led())
        if others := await find_outsiders(self.client, cluster.asked, self.endpoints):
            hint = "correct the endpoints, or keep only one node of the cluster to save"
            raise IdentityError(
                f"nothing was saved: {split_sentence(cluster.asked, others)}", hint=hint, reason="split"
            )
        candidates = self._candidates(cluster)
        deadline = _now() + self.wait_s
        errors: dict[str, RaftError] = {}

        async def prepare(node: str) -> Source | None:
            try:
                return await self._prepare(cluster, node, deadline)
            except RaftError as error:
                errors[node] = error
                return None

        patience = min(NEXT_SOURCE_SECONDS, self.wait_s / (len(candidates) + 1))
        async with aclosing(_staggered([partial(prepare, node) for node in candidates], patience)) as sources:
            async for source in sources:
                try:
                    result = await store(source)
                except RaftError as error:
                    if self.is_final or (isinstance(error, StorageError) and error.subject == "file"):
                        raise
                    errors[source.status.id] = error
                else:
                    self._report(errors)
                    return result
        first = errors.pop(candidates[0])
        self._report({} if isinstance(first, AccessDenied) else errors)
        raise first

    async def download(self, source: Source, write: Callable[[bytes], None]) -> Taken:
        """Pass the snapshot of ``source`` to ``write``. Its last chunk is held back until all checks have passed, so
        that a failure never leaves a valid file."""
        check = SnapshotCheck()
        held = b""
        began = _now()
        async with source.reading() as chunks:
            async for chunk in chunks:
                check.feed(chunk)
                if held:
                    await start_in_thread(write, held)  # the caller's loop may be that of a node
                held = chunk
        saved = check.finish()
        status = source.status
        if self.displaces and len(status.members) > 1:
            await asyncio.sleep(began + COMPARISON_SECONDS - _now())
        cluster = ClusterStatus(status, {status.id: status}, {})
        with suppress(RaftError):  # the backup is all the more valuable if the cluster has just failed
            cluster = await self._look()
        alarm = self._alarm_about(cluster, status)
        # A load balancer may have passed the download to another node, which matters if the states differ.
        is_foreign = bool(cluster.diverged) and status.snapshot_id not in (None, saved.meta.snapshot_id)
        is_older = index_of(saved.meta.last_log_id) < (status.snapshot or 0)
        if is_foreign or is_older or saved.header.cluster_id != status.cluster_id:
            message = f"the snapshot that arrived is not the one that {status.id} has written"
            raise IdentityError(message, hint="give every node a client address of its own", reason="other_snapshot")
        await start_in_thread(write, held)
        return Taken(status, saved, alarm)

    def _report(self, errors: dict[str, RaftError]) -> None:
        for node, error in errors.items():
            self.warn(f"{node} gave no backup: {error.message}")

    def _candidates(self, cluster: ClusterStatus) -> list[str]:
        """The nodes to ask, best first. Of equal nodes, the one that answered is preferred, and then the leader."""
        if self.node is not None:
            return [self.node]
        nodes = [member.id for member in cluster.members]
        if self.is_stale and cluster.asked.id not in nodes:
            nodes.append(cluster.asked.id)
        disputed = {alarm.node for alarm in cluster.diverged}
        return sorted(
            nodes,
            key=lambda node: (
                _is_wrong(cluster, node),  # last, and only to be refused
                bool(cluster.flaws(node)) and not self.is_stale,
                node in disputed,
                node != cluster.asked.id,
                node != cluster.leader,
            ),
        )

    def _alarm_about(self, cluster: ClusterStatus, status: NodeStatus) -> Divergence | None:
        """Return the alarm about the node of ``status``, if there is one. Raises: Diverged if a majority has found its
        state wrong, unless the user insists on that state."""
        node = status.id
        cluster.answers[node] = cluster.answers.get(node) or status
        alarm = next((each for each in cluster.diverged if each.node == node), None)
        if _is_wrong(cluster, node) and not self._insists_on(node):
            hint = f"reach another node; to inspect this state: {_inspection(node)}"
            raise Diverged(str(alarm), hint=hint)
        return alarm

    def _insists_on(self, node: str) -> bool:
        return self.is_stale and self.node == node

    async def _prepare(self, cluster: ClusterStatus, node: str, deadline: float) -> Source:
        source = await self.locate(cluster, node)
        if self._alarm_about(cluster, source.status) is not None:
            await self._check_gives_state(source)
        if not self.is_stale:
            await self._catch_up(source, cluster.leader_status)
        await source.build_snapshot(max(0.0, deadline - _now()))
        return source

    async def _check_gives_state(self, source: Source) -> None:
        """Fail before a node builds a snapshot that it would not hand out. Once a wrong state is in a snapshot, a
        restart with fixed code no longer corrects it."""
        node = source.status.id
        try:
            with suppress(NotFound):
                await source.verify_snapshot()
        except Diverged as error:
            if source.is_outvoted or not self._insists_on(node):
                hint = f'to inspect this state, run {node} with on_divergence = "alarm", then: {_inspection(node)}'
                raise Diverged(f"{node} withholds its state: {error.message}", hint=hint) from None
            source.is_outvoted = True
            await self._check_gives_state(source)

    async def _catch_up(self, source: Source, leader: NodeStatus | None) -> None:
        """Wait until the node has applied the log of ``leader``, which has every acknowledged write."""
        deadline = _now() + self.timeout_s
        while leader is not None and leader.cluster_id == source.status.cluster_id:
            with suppress(TimeoutError):
                async with asyncio.timeout(CATCH_UP_SECONDS):
                    while (source.status.applied or 0) < (leader.last_log_index or 0):
                        await source.refresh()
                    return
            leader = (await self._look_until_led()).leader_status if _now() < deadline else None
        raise _outdated(f"{source.status.id} has not caught up with the leader")

    async def _look_until_led(self) -> ClusterStatus:
        """Wait for a leader that has heard from a quorum since this call began. Such a leader has every write that was
        acknowledged before in its log."""
        began = _now()
        while True:
            elapsed = _now() - began
            cluster = await self._look()
            leader = cluster.leader_status
            acked_ms = None if leader is None else leader.millis_since_quorum_ack
            if acked_ms is not None and 2 * (acked_ms + 1) / 1000 < elapsed:
                return cluster
            if elapsed >= self.timeout_s:
                raise _outdated("no leader answers" if leader is None else f"the leader {leader.id} reaches no quorum")
            await asyncio.sleep(SNAPSHOT_POLL_SECONDS)

    async def _look(self) -> ClusterStatus:
        """Collect the members' statuses by way of one node, since the others may be out of this host's reach. If that
        node finds no leader with a quorum, ask them directly too."""
        first = await self.client.status()
        answers: dict[str, NodeStatus | None] = {first.id: first}
        with suppress(RaftError):
            statuses = [report.status for report in await self.client.survey()]
            answers |= {each.id: each for each in statuses if each and each.cluster_id == first.cluster_id}
        cluster = ClusterStatus(first, answers, {})
        if not cluster.leads_a_quorum:
            direct = await collect_status(self.client, per_node_s=PER_NODE_S, endpoints=self.endpoints)
            answers |= {each.id: each for each in direct.reachable if each.cluster_id == first.cluster_id}
        return cluster

    async def locate(self, cluster: ClusterStatus, node: str) -> Source:
        """Find ``node`` at its advertised address or at one of ``endpoints``, such as the end of a tunnel.

        Raises: NotFound if it is not a member; the error of its advertised address if it is at none of them.
        """
        advertised = [member.node.client_address for member in cluster.members if member.id == node]
        if not advertised and node != cluster.asked.id:
            raise NotFound(f"{node} is not a member", hint="raftkit member list", reason="unknown_node")
        errors: dict[str, RaftError] = {}

        async def ask(address: str, anonymous: Anonymous | None = None) -> Source | None:
            try:
                async with asyncio.timeout(self.timeout_s):
                    member = MemberAddress(self.client, address, cluster.asked.group, anonymous)
                    return await Source.at(member, node, cluster.asked.cluster_id)
            except TimeoutError:
                errors[address] = Unreachable(f"{node} does not answer at {address}", outcome="not_applied")
            except RaftError as error:
                errors[address] = error
            return None

        addresses = list(dict.fromkeys([*advertised, *self.endpoints]))
        async with aclosing(_staggered([partial(ask, each) for each in addresses], SNAPSHOT_POLL_SECONDS)) as sources:
            async for source in sources:
                return source
        if errors[addresses[0]].reason == "no_tls" and (plain := await ask(addresses[0], self.anonymous)):
            return plain
        if isinstance(failure := errors[addresses[0]], Unreachable) and not is_about_ca(failure.hint):
            message, hint = (
                f"{node} is out of reach: {failure.message}",
                f"start {node}, or add its address to the endpoints",
            )
            raise Unreachable(message, hint=hint, outcome="not_applied")
        raise failure


async def save_backup(
    client: Nodes, endpoints: Sequence[str], file: str | os.PathLike[str], timeout: float, node: str | None = None
) -> SnapshotMeta:
    """See ``ClusterAdmin.backup``."""
    seconds = checked_timeout(timeout, 600.0)
    backup = Backup(client, endpoints, seconds, min(seconds, CATCH_UP_SECONDS), log.warning, node=node)

    async def store(source: Source) -> SnapshotMeta:
        async with new_file_in_thread(Path(file)) as new:
            taken = await backup.download(source, new.write)
            if taken.alarm is not None:
                raise Diverged(f"nothing was saved: {taken.alarm}", hint="raftkit snapshot save takes it anyway")
            await start_in_thread(new.finish)
        return taken.saved.meta

    try:
        async with asyncio.timeout(seconds):
            return await backup.take(store)
    except TimeoutError:
        raise WaitTimeout(f"the backup was not saved within {seconds:g} s", hint="give it more time") from None


async def _staggered[T](
    jobs: Iterable[Callable[[], Coroutine[Any, Any, T | None]]], patience_s: float
) -> AsyncGenerator[T]:
    """Yield the results of ``jobs`` that are not None, as they come. The next job starts when one has ended, or after
    ``patience_s``. Closing the generator cancels those that still run."""
    waiting = list(jobs)
    running: list[asyncio.Task[T | None]] = []
    try:
        while waiting or running:
            if waiting:
                running.append(asyncio.Task(waiting.pop(0)()))
            timeout = patience_s if waiting else None
            await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for task in [each for each in running if each.done()]:
                running.remove(task)
                if (result := task.result()) is not None:
                    yield result
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


def _is_wrong(cluster: ClusterStatus, node: str) -> bool:
    return any(flaw.kind == "diverged" for flaw in cluster.flaws(node))


def _inspection(node: str) -> str:
    return f"raftkit snapshot save FILE --stale --node {node}"


def _outdated(problem: str) -> RaftError:
    return QuorumNotEnough(f"nothing was saved, because it might be outdated: {problem}", hint=STALE_HINT)


def _now() -> float:
    return asyncio.get_running_loop().time()
