"""Saves snapshots of a running cluster: chooses a node that is up to date, and keeps a folder of backups."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from calendar import timegm
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote.cluster_status import find_leader
from raftkit_core.admin.client import ClusterClient
from raftkit_core.admin.health import CONTACT_MS
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import RaftError, Unreachable
from raftkit_core.offline.archive import NewFile, translated
from raftkit_core.offline.seed import SavedSnapshot, inspect
from raftkit_core.offline.store import Progress
from raftkit_core.types.log_id import index_of
from raftkit_core.util.durable_files import sync_folder

POLL_SECONDS = 0.1
CATCH_UP_SECONDS = 5.0
"""Seconds to wait for a node to apply the leader's last entry, before the leader is looked up again. A new leader may
have overwritten that entry."""
_TIME = "%Y%m%dT%H%M%SZ"
STALE_HINT = "to save what one node has, which may lack acknowledged writes: raftkit snapshot save --stale"


class Source:
    """The node that a snapshot is taken from. If ``address`` is None, requests go to the client's own endpoints."""

    def __init__(self, client: ClusterClient, status: NodeStatus, address: str | None) -> None:
        self._client = client
        self.status = status
        self.address = address

    @classmethod
    async def named(cls, client: ClusterClient, known: NodeStatus, node: str | None) -> Source:
        """Return the member ``node`` as the node to take a snapshot from. Its address is looked up in ``known``, the
        status of any node of the cluster.

        If ``node`` is None, the source is the node that reported ``known``.
        """
        member = next((each for each in known.members if each.id == (node or known.id)), None)
        if member is None and node not in (None, known.id):
            raise CliError("UNKNOWN_NODE", f"{node} is not a member", hint="raftkit member list")
        source = cls(client, known, None if member is None else member.node.client_address)
        if node not in (None, known.id):
            try:
                source.status = await client.status_of(source.address or "")
            except Unreachable as error:
                error.hint = f"start {node}, or leave out --node"
                raise
        return source

    async def refresh(self) -> None:
        await asyncio.sleep(POLL_SECONDS)
        client = self._client
        self.status = await (client.status() if self.address is None else client.status_of(self.address))

    async def build_snapshot(self, wait_s: float) -> None:
        """Wait until the node has a snapshot of everything that it has applied, and trigger one if necessary."""
        goal, now = self.status.applied, asyncio.get_running_loop().time
        if goal is None:
            raise CliError("NOT_FOUND", f"{self.status.id} has applied nothing yet", hint="raftkit status")
        deadline, is_asked = now() + wait_s, False
        while self.status.snapshot is None or self.status.snapshot < goal:
            space = self.status.space
            if space.needed_bytes and space.free_bytes is not None and space.free_bytes < (space.state_bytes or 0):
                raise CliError("NO_SPACE", f"{self.status.id} {space.describe_disk()}", hint="name another: --node ID")
            if now() >= deadline:
                message = f"{self.status.id} wrote no snapshot within {wait_s:g} s"
                raise CliError("TIMEOUT", message, hint="raftkit status")
            if not is_asked:
                await self._client.trigger_snapshot(self.address)
                is_asked = True
            await self.refresh()

    async def download(self, file: Path, progress: Callable[[Progress], None]) -> SavedSnapshot:
        """Download the node's snapshot. It gets the name ``file`` only after it has been read back and verified."""
        with NewFile(file) as new:
            async for chunk in self._client.read_snapshot(self.address):
                new.write(chunk)
                progress(Progress("snapshot bytes", new.size_bytes, self.status.snapshot_size_bytes))
            saved = inspect(new.written())
            is_older = index_of(saved.meta.last_log_id) < (self.status.snapshot or 0)
            if is_older or saved.header.cluster_id != self.status.cluster_id:
                message = f"the snapshot that arrived is not the one that {self.status.id} has written"
                raise CliError("CHECK_FAILED", message, hint="give every node a client address of its own")
            new.finish()
        return saved


async def up_to_date_source(client: ClusterClient, node: str | None, timeout_s: float) -> Source:
    """Return a node that has applied every write acknowledged before this call. If ``node`` is given, wait for it.

    First it waits for a leader that has heard from a quorum since this call began: such a leader has all those writes
    in its log. Then it waits until the node has applied that log. It uses only node statuses, so it works with every
    release.
    """
    now = asyncio.get_running_loop().time
    began, problem = now(), "no leader answers"
    while now() < began + timeout_s:
        asked_at = now()
        first, leader = await find_leader(client)
        leader = leader or await _leader_through_peers(client, first)
        acked_ms = None if leader is None else leader.millis_since_quorum_ack
        if leader is not None and acked_ms is not None and 2 * (acked_ms + 1) / 1000 < asked_at - began:
            source = await Source.named(client, leader, node or _preferred(first, leader))
            with suppress(TimeoutError):
                async with asyncio.timeout(CATCH_UP_SECONDS):
                    while not _has_applied(source.status, leader):
                        await source.refresh()
                    return source
            problem = f"{source.status.id} has not caught up with the leader {leader.id}"
        elif leader is not None:
            problem = f"the leader {leader.id} reaches no quorum"
        await asyncio.sleep(POLL_SECONDS)
    raise CliError("NO_QUORUM", f"nothing was saved, because it might be outdated: {problem}", hint=STALE_HINT)


async def _leader_through_peers(client: ClusterClient, first: NodeStatus) -> NodeStatus | None:
    """Get the leader's status by way of another node, for a leader that cannot be reached from this host."""
    if first.leader is not None:
        with suppress(RaftError):
            statuses = [report.status for report in await client.survey()]
            return next((each for each in statuses if each is not None and each.role == "leader"), None)
    return None


def _preferred(first: NodeStatus, leader: NodeStatus) -> str:
    """Return the id of the node to back up. A follower is preferred, to take load off the leader.

    ``first``, the node that responded first, is chosen if it is a healthy follower in recent contact with the leader.
    Otherwise the leader is chosen.
    """
    peer = (leader.replication or {}).get(first.id)
    is_close = peer is not None and peer.last_contact_ms is not None and peer.last_contact_ms <= CONTACT_MS
    is_sound = not (first.fatal or first.needs_rejoin or any(each.node == first.id for each in leader.diverged))
    return first.id if is_close and is_sound and first.leader == leader.id else leader.id


def _has_applied(status: NodeStatus, leader: NodeStatus) -> bool:
    return status.cluster_id == leader.cluster_id and (status.applied or 0) >= (leader.last_log_index or 0)


class BackupFolder:
    """A folder that may hold backups of several clusters. Each file name contains the cluster id and a timestamp that
    increases from one backup to the next."""

    def __init__(self, folder: Path, cluster_id: str) -> None:
        self._folder = folder
        self._prefix = f"raftkit-{cluster_id}-"

    def backups(self) -> list[Path]:
        """The backups of this cluster, oldest first."""
        name = re.compile(re.escape(self._prefix) + r"\d{8}T\d{6}Z-[0-9a-f]{6}\.snapshot")
        with translated(self._folder, "read"):
            return sorted(path for path in self._folder.iterdir() if name.fullmatch(path.name))

    def new_file(self, *, is_stale: bool) -> Path:
        """Return a file name that sorts after all earlier backups, even if the clock was set back or two backups fall
        into one second.

        A stale backup (one that may lack acknowledged writes) gets a name that :meth:`backups` ignores, so it never
        causes a complete backup to be pruned.
        """
        seconds = int(time.time())
        for newest in self.backups()[-1:]:
            with suppress(ValueError):
                seconds = max(seconds, timegm(time.strptime(newest.stem.split("-")[-2], _TIME)) + 1)
        suffix = secrets.token_hex(3) + ("-stale" if is_stale else "")
        return self._folder / f"{self._prefix}{time.strftime(_TIME, time.gmtime(seconds))}-{suffix}.snapshot"

    def prune(self, keep: int) -> list[Path]:
        """Delete all but the newest ``keep`` backups; return the deleted ones."""
        old = self.backups()[:-keep]
        with translated(self._folder, "write"):
            for path in old:
                path.unlink(missing_ok=True)
            sync_folder(self._folder)
        return old


def record_success(file: Path, cluster: str, saved: SavedSnapshot) -> None:
    """Write the time and size of a successful backup to ``file``, as metrics for the text file collector of Prometheus'
    node exporter."""
    label = cluster.replace("\\", "\\\\").replace('"', '\\"')
    metrics = {"last_success_timestamp_seconds": int(time.time()), "bytes": saved.meta.size_bytes}
    text = "".join(
        f'# TYPE raftkit_backup_{name} gauge\nraftkit_backup_{name}{{cluster="{label}"}} {value}\n'
        for name, value in metrics.items()
    )
    scratch = file.with_name(f".{file.name}.tmp")
    with translated(file, "write"):
        scratch.write_text(text, encoding="utf-8")
        scratch.replace(file)
