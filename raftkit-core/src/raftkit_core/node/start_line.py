"""What the arguments of ``open_raft`` stand for, and the start of a node with them."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from random import Random

from raftkit_core.config import Config
from raftkit_core.errors import LevelMismatch, NeedsRejoin, StorageError, StoreLostWrites, reason_of
from raftkit_core.instrument import Instruments
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.node.first_start import look_for_backups, take_place
from raftkit_core.node.raft import Raft
from raftkit_core.offline.backup_folder import BEFORE_UPGRADE, BackupFolder
from raftkit_core.offline.move import UNFINISHED
from raftkit_core.requests.host import Service
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Node
from raftkit_core.util.loop_thread import release_threads, start_in_thread
from raftkit_core.util.timeouts import CLOSE_SECONDS, within

NAMED_FILES_MAX = 3
ACTS_AFTER_DAMAGE = (
    "if the others can serve, start them and rejoin() this machine; else recover() a machine that has its data;"
    " only if none has, restore() a backup; or "
)


@dataclass(frozen=True, kw_only=True, repr=False)
class StartLine:
    """No adapter is open yet, and each can be opened only once."""

    log: RaftLogStorage
    snapshots: RaftSnapshotStorage
    machine: RaftStateMachine
    network: RaftNetworkFactory
    context: AdapterContext
    config: Config
    entropy: Random
    instruments: Instruments
    lock_ttl: float
    members: Mapping[NodeId, Node]
    join: Sequence[str]
    autopilot: bool | AutopilotPolicy
    tags: Mapping[str, str] | None
    services: Sequence[Service]
    retry_writes: bool
    backups: Path | None
    names_backups: bool

    @property
    def listed(self) -> Mapping[NodeId, Node]:
        """The members that autopilot admits."""
        return self.members if self.autopilot else {}

    async def start(self) -> Raft:
        raft = await self._open()
        try:
            services = raft._services
            services.autopilot.use_settings(self.autopilot, self.listed)
            if self.backups is not None:
                folder = BackupFolder(self.backups)
                services.backups.use(folder, lambda file: raft.admin.backup(file), is_named=self.names_backups)
                if self.names_backups:
                    services.regular_backups.start(folder)
                    await look_for_backups(raft, folder)
            await take_place(raft, self.members, self.join, self.context.data_dir, has_autopilot=bool(self.autopilot))
        except BaseException:
            await raft.shutdown()
            raise
        return raft

    async def _open(self) -> Raft:
        """A refusal names the ways back, because the user of a shipped program has no ``raftkit`` command."""
        try:
            return await Raft.start(
                self.context.node_id,
                storage=self.log,
                snapshots=self.snapshots,
                state_machine=self.machine,
                network=self.network,
                config=self.config,
                group=self.context.group,
                data_dir=self.context.data_dir,
                clock=self.context.clock,
                entropy=self.entropy,
                instruments=self.instruments,
                lock_ttl=self.lock_ttl,
                join=self.join,
                tags=self.tags,
                services=self.services,
                retry_writes=self.retry_writes,
            )
        except LevelMismatch as error:
            act = "restore()" if self.listed else "raftkit snapshot restore"
            ways = [
                f"to discard all writes since {datetime.fromtimestamp(date, UTC):%Y-%m-%d %H:%M} UTC, {act} {file} on"
                " one machine"
                for file, date in await self._backups_before_upgrades()
            ]
            error.hint = "; ".join(filter(None, [error.hint, *ways])) or None
            raise
        except (NeedsRejoin, StorageError) as error:
            is_lost = is_data_lost(error) if isinstance(error, StorageError) else type(error) is NeedsRejoin
            if self.listed and is_lost and UNFINISHED not in error.message:
                error.hint = f"{ACTS_AFTER_DAMAGE}{error.hint or 'put its data back'}"
            raise

    async def _backups_before_upgrades(self) -> list[tuple[Path, float]]:
        """With their dates, the newest first. An upgrade that only adds types may have none."""
        found = {}
        if self.backups is not None:
            reading = start_in_thread(BackupFolder(self.backups).of_group, self.context.group, BEFORE_UPGRADE)
            release_threads()
            with suppress(StorageError, TimeoutError):
                found = await within(reading, CLOSE_SECONDS, "reading the backups")
        return list(reversed(found.items()))[:NAMED_FILES_MAX]


def is_data_lost(error: StorageError) -> bool:
    return error.is_damage or isinstance(error, StoreLostWrites) or reason_of(error) == "log_is_missing"


type Prepare = Callable[[], Awaitable[StartLine]]
"""Makes new adapters at each call, unless the program has given objects."""
