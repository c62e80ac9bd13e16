"""Keeps the loop running when a file turns out to be damaged or gone, because the node's memory still has the state.

``services/damage/`` does the repairs, and registers here.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import StorageError
from raftkit_core.runtime.log_writer import LogWriter
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.storage.guard import damage_behind, may_return
from raftkit_core.types.soundness import LOG, SNAPSHOT, STATE_MACHINE


class FileFaults:
    def __init__(
        self,
        engine: Engine,
        writer: LogWriter,
        worker: StateMachineWorker,
        notify: Callable[..., None],
        fail: Callable[[BaseException], None],
        refuse_parked: Callable[[str], None],
    ) -> None:
        self._engine = engine
        self._writer = writer
        self._worker = worker
        self._notify = notify
        self._fail = fail
        self._refuse_parked = refuse_parked
        self._found: Callable[[str, StorageError], None] = lambda part, error: fail(error)
        self._lacks_log_file: Callable[[], bool] = lambda: False
        self.is_withdrawn = False
        """Whether the node has stopped using its log. The engine learns that in the next iteration."""
        self.failed_write: StorageError | None = None
        """The error that has made it do so, if any."""
        self.has_log_again = False
        """Whether the files whose loss has made it withdraw are back."""
        self.failed_apply: BaseException | None = None
        """The damage that has ended the state machine's work, while the node asks whether it may rejoin."""
        self._may_rejoin = False
        self._may_wait = False
        writer.waits_after = self.waits_for_log

    def use_repairs(self, found: Callable[[str, StorageError], None], lacks_log_file: Callable[[], bool]) -> None:
        """``found(part, error)`` starts a repair. ``lacks_log_file()`` blocks, and is called only after an error."""
        self._found = found
        self._lacks_log_file = lacks_log_file

    def allow_rejoin(self) -> None:
        """A service acts on ``failed_apply`` from now on."""
        self._may_rejoin = True

    @contextmanager
    def watching_for_returns(self) -> Iterator[None]:
        """Within the block, a service calls :meth:`resume` when the log's data is back."""
        self._may_wait = True
        try:
            yield
        finally:
            self._may_wait = False
            if self.is_withdrawn:
                self._writer.halt()

    def note_log_files(self, *, are_back: bool) -> None:
        self.has_log_again = are_back

    def snapshot_is_unreadable(self, error: StorageError) -> None:
        self._found(SNAPSHOT, error)

    def machine_has_raised(self, error: BaseException) -> bool:
        """Give the node a flaw if ``error`` shows damage in the data of its state machine. Return whether it does."""
        if (damage := damage_behind(error)) is None or not self._worker.machine.durable:
            return False
        self._found(damage.subject if damage.subject in (LOG, SNAPSHOT) else STATE_MACHINE, damage)
        return True

    def worker_failed(self, error: BaseException) -> None:
        """Stop the node. After damage it first tries to rejoin, because its next start may not meet that damage."""
        if self._may_rejoin and self.machine_has_raised(error):
            self.failed_apply = error
            self.withdraw()
        else:
            self._fail(error)

    def repairs_entries(self, index: int, error: StorageError) -> bool:
        """Start a repair of the entries from ``index`` on. Returns False if they are not applied yet: the state lacks
        their effect, so only another node can supply them."""
        if self.waits_for_log(error):
            return True
        if index > self._worker.applied_index and not self.is_withdrawn:
            return False
        self._found(LOG, error)
        return True

    def replace_snapshot(self) -> None:
        """Build a snapshot, even if the current one has the same index."""
        self._notify(self._forget_snapshot)

    def _forget_snapshot(self, now: float) -> None:
        self._worker.builder.published = None
        self._worker.builder.end_pause()
        self._engine.handle_damaged_snapshot(now)

    def write_failed(self, error: BaseException) -> None:
        if not self.survives(error):
            self._fail(error)

    def survives(self, error: BaseException) -> bool:
        """Whether the node goes on after the failed write ``error``. It does if a file of the log is gone, or too
        damaged to be written, and withdraws then."""
        if not isinstance(error, StorageError):
            return False
        if not self.is_withdrawn:
            if not (self._lacks_log_file() or error.is_damage):
                return False
            self.failed_write = error
        self.withdraw()
        return True

    def waits_for_log(self, error: BaseException) -> bool:
        """Whether ``error`` says that the log's data is missing and may return. The node then withdraws, but keeps its
        unfinished writes, as on a disk that hangs."""
        if not self._may_wait or not may_return(error):
            return False
        if not self.is_withdrawn:
            self.failed_write = error
            self._leave_quorum()
        return True

    def resume(self) -> bool:
        """End the withdrawal, because the log's storage has all that it had confirmed. Returns False if the node has
        given up a write, a job or its state machine meanwhile."""
        if self._writer.is_halted:
            return False
        self.is_withdrawn = False
        self.failed_write = None
        self._notify(self._engine.handle_returned_log)
        self._writer.resume()
        return True

    def withdraw(self) -> None:
        """Write no more, acknowledge nothing, and leave the leadership to another node, for good. Idempotent."""
        self._writer.halt()
        self._leave_quorum()

    def _leave_quorum(self) -> None:
        if not self.is_withdrawn:
            self.is_withdrawn = True
            self._notify(self._withdraw)

    def _withdraw(self, now: float) -> None:
        self._refuse_parked(f"the log of {self._engine.config.id} is gone")
        self._engine.handle_lost_log(now)
