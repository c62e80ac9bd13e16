"""Takes a running node out of its cluster, so that its next start can rejoin with an empty store.

That happens at an operator's request, or with ``rejoin_after_damage`` once ``rejoin.py`` allows it. Until then, a node
with a damaged state machine goes on voting, and one without a log keeps running, because its memory may be the last
copy of the state. If a server gets the log's data back first, the node serves again.
"""

import asyncio
import logging
from contextlib import suppress
from math import inf
from pathlib import Path

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import RaftError, StorageError
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import LogView
from raftkit_core.services.damage.rejoin import Rejoiner, restart_error
from raftkit_core.services.damage.repair import Repair
from raftkit_core.storage.data_folder import DataFolder, Rejoin
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import damage_behind, may_return
from raftkit_core.types.soundness import STATE_MACHINE, lost_log_advice
from raftkit_core.util.timeouts import within

ASK_AGAIN_SECONDS = 5.0
TRANSFER_AGAIN_SECONDS = 60.0
ASKS_BEFORE_A_STOP = 4


class Leaving:
    def __init__(
        self, core: LogView, identity: Identity, folder: DataFolder, repair: Repair, rejoiner: Rejoiner
    ) -> None:
        self._core = core
        self._identity = identity
        self._folder = folder
        self._repair = repair
        self._rejoiner = rejoiner
        self._id = core.engine.config.id
        self._refusal: str | None = None
        self._asked_at = -inf
        self._transferred_at = -inf

    async def leave_if_due(self, rejoin: Rejoin | None) -> bool:
        """For a node that has its log. ``rejoin`` is the one that its folder records. Returns whether it has left."""
        if STATE_MACHINE in self._repair.damaged and not self._core.file_faults.is_withdrawn:
            rejoin = await self._replace_state() or rejoin
        if rejoin is None or not await self._is_requested(rejoin):
            return False
        await self._restart(rejoin)
        return True

    async def after_withdrawal(self, missing: Path | None) -> bool:
        """For a node that acknowledges nothing more. ``missing`` is the file or folder of its log that is gone. Returns
        whether the node serves again."""
        if (error := self._core.file_faults.failed_apply) is None:
            return await self._live_without_log(missing)
        await self._rejoin_or_stop(error)
        return False

    async def _replace_state(self) -> Rejoin | None:
        """Try to rejoin. Meanwhile a leader that cannot build snapshots lets another node lead."""
        core = self._core
        now = core.clock.monotonic()
        if core.engine.is_leader and core.worker.builder.error and now >= self._transferred_at + TRANSFER_AGAIN_SECONDS:
            self._transferred_at = now
            with suppress(RaftError):
                await core.ask(ASK_AGAIN_SECONDS, core.event(Engine.handle_transfer_leader), None)
        if now < self._asked_at + ASK_AGAIN_SECONDS:
            return None
        self._asked_at = now
        return await self._ask_to_rejoin(self._repair.errors(STATE_MACHINE)[0].message)

    async def _ask_to_rejoin(self, reason: str) -> Rejoin | None:
        """Return an operator's request, or this node's own if the leader confirms it."""
        engine = self._core.engine
        known = [node.peer for member, node in engine.effective.nodes.items() if member != self._id or engine.is_leader]
        try:
            if (rejoin := (await self._folder.look([]))[1]) is not None and await self._is_requested(rejoin):
                return rejoin
            if not self._core.file_faults.has_log_again:
                return await self._rejoiner.request(self._identity.current, reason, known)
        except StorageError as error:
            if error.message != self._refusal and self._core.config.rejoin_after_damage:
                self._repair.announce(logging.ERROR, f"does not rejoin by itself: {error.message}")
            self._refusal = error.message
        return None

    async def _is_requested(self, rejoin: Rejoin) -> bool:
        """A request does not count while a restart would begin the new store in the wrong place."""
        if rejoin.is_moved or rejoin.store_id not in (None, self._identity.current.store_id):
            return False
        return self._folder.last_redirection is None and await in_thread(self._folder.detachment) is None

    async def _live_without_log(self, missing: Path | None) -> bool:
        """Rejoin if that is allowed, and otherwise wait for the data or an operator. Returns whether it has resumed."""
        core = self._core
        gone = f"{missing} is gone" if missing else str(core.file_faults.failed_write)
        advice = lost_log_advice(self._id, set(core.engine.effective.voter_ids) == {self._id})
        self._repair.announce(logging.CRITICAL, f"has lost its log, and acknowledges nothing more: {gone}; {advice}")
        while (rejoin := await self._ask_to_rejoin(gone)) is None:
            if await self._has_data_again():
                return self._resume_or_stop()
            await asyncio.sleep(ASK_AGAIN_SECONDS)
            is_back = await in_thread(self._is_back, missing)
            if is_back and not core.file_faults.has_log_again:
                self._repair.announce(logging.WARNING, "has its files again; restart it, and leave them where they are")
            core.file_faults.note_log_files(are_back=is_back)
        await self._restart(rejoin)
        return False

    async def _has_data_again(self) -> bool:
        """Whether the log's storage has found all that its server had confirmed (clause L7)."""
        if may_return(self._core.file_faults.failed_write):
            with suppress(Exception):  # the status reports it
                await within(self._core.writer.storage.info(), ASK_AGAIN_SECONDS, "a look at the log")
                return True
        return False

    def _resume_or_stop(self) -> bool:
        """With its log back, a node that cannot resume loses nothing by a stop, and its supervisor restarts it."""
        if self._core.file_faults.resume():
            self._repair.announce(logging.WARNING, "has all data of its log again, and serves again")
            return True
        self._core.fail(StorageError(f"{self._id} has its log again, and needs a restart", hint="start it again"))
        return False

    def _is_back(self, missing: Path | None) -> bool:
        with suppress(Exception):  # FileWatch has reported it
            is_back = missing is not None and missing.exists()
            return is_back and self._folder.is_back(self._core.writer.storage) and self._folder.detachment() is None
        return False

    async def _rejoin_or_stop(self, error: BaseException) -> None:
        for _ in range(ASKS_BEFORE_A_STOP):
            if (rejoin := await self._ask_to_rejoin(str(damage_behind(error)))) is not None:
                return await self._restart(rejoin)
            await asyncio.sleep(ASK_AGAIN_SECONDS)
        self._core.fail(error)

    async def _restart(self, rejoin: Rejoin) -> None:
        """Stop the node once another one leads. A transfer ends within an election timeout for each voter."""
        core = self._core
        core.file_faults.withdraw()
        for _ in core.engine.effective.voter_ids:
            if core.engine.is_leader:
                await asyncio.sleep(core.engine.config.election_timeout_max)
        core.fail(restart_error(self._id, self._folder, rejoin))
