"""Checks that replaying the log after a restart gives the same results as before, and finds an entry that crashed the
node.

Comparing nodes with each other cannot detect code that was edited on all of them. So each node saves receipts: a log
index with the hash of all results up to it. A replay that differs from a receipt logs a warning, raises an alarm or
stops the node.
"""

import logging
from collections import deque
from zlib import crc32

from raftkit_core.errors import LevelMismatch, ReplayDiffers
from raftkit_core.state_machine.classes import ClassMachine, Code
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.state_machine.levels import SAME_VALUES
from raftkit_core.storage.receipts import Receipt, ReceiptFile
from raftkit_core.system.outcomes import OutcomeHistory, run_on_advice
from raftkit_core.types.divergence import REPLAY, Divergence
from raftkit_core.types.ids import NodeId

log = logging.getLogger("raftkit.runtime")

ALL_READABLE = 1  # stored format
"""What a receipt has in place of a class's code hash, if every entry between the snapshot and it could be decoded."""


def unreadable_command(machine: str, where: str, error: Exception) -> LevelMismatch:
    return LevelMismatch(
        f"{machine}: this code cannot read {where}, so it would lose that write: {error}",
        hint="give a new field a default, and let a new check accept the stored commands; or start the earlier code,"
        " stop the writers, run raftkit snapshot create on each node, and then start this code",
    )


def skip_hint(index: int) -> str:
    return (
        "if the node was only slow or short of memory, give it more. If this entry crashes every node at every start,"
        f" deploy a fix everywhere; or stop all nodes and run on each: raftkit storage skip {index}"
    )


class ReplayCheck:
    """Compares the replay of the log with the receipts (hashes of the results up to a log index) saved before the
    restart.

    ``accepted`` is the setting ``accept_replay``, with which an operator discards these receipts if the replay
    differs. ``last_index`` is the end of the log at startup.
    """

    def __init__(
        self, node_id: NodeId, file: ReceiptFile, machine: RaftStateMachine, *, accepted: str, last_index: int
    ) -> None:
        self._node_id = node_id
        self._file = file
        self._machine = machine
        self._code = machine.code() if isinstance(machine, ClassMachine) else Code(ALL_READABLE)
        self._accepted = accepted
        self._last_index = last_index
        receipts, unfinished = file.read()
        self._expected = deque(receipts)
        self._receipted = receipts[-1].log_index if receipts else -1
        self._read_upto = max((each.log_index for each in receipts if each.code_hash == ALL_READABLE), default=-1)
        self._is_outvoted = False
        self._suspects: range | None = None
        self._matched = -1
        self.alarm: Divergence | None = None
        self._changed_values = ", ".join(machine.changed_values) if isinstance(machine, ClassMachine) else ""
        if self._changed_values and receipts and receipts[-1].code_hash == self._code.hash:
            text = "%s: the initial value or default of %s has changed, although the source has not; %s"
            log.warning(text, machine.name, self._changed_values, SAME_VALUES)
        if unfinished is not None:
            log.error("node %s: its last run ended in entry %d; %s", node_id, unfinished, skip_hint(unfinished))

    @property
    def receipted(self) -> int:
        """The last entry that has a receipt from before the restart; -1 if there is none."""
        return self._receipted

    @property
    def compares_changes(self) -> bool:
        """Whether there are receipts that cover what each command has changed. Those of a custom state machine say
        only whether it was refused."""
        return isinstance(self._machine, ClassMachine) and self._receipted >= 0

    def continue_after(self, index: int) -> None:
        """Stop expecting the saved hashes up to ``index``: a snapshot at that index has replaced the state, so those
        entries are not replayed."""
        self._matched = index
        while self._expected and self._expected[0].log_index <= index:
            self._expected.popleft()

    def batch_stop(self, start: int, stop: int, batch_entries: int) -> int:
        """Return the index before which the batch that begins at ``start`` must end; at most ``stop``.

        Batches are cut short to find an entry that crashed the previous process. Such an entry would be among the
        ``batch_entries`` entries after the last receipt. These are applied one at a time, and each one's index is saved
        first. If the node crashes again, the saved index names the entry.
        """
        if start > self._last_index:
            return stop
        if self._suspects is None:
            first = max(start, self._receipted + 1)
            self._suspects = range(first, first + batch_entries)
        if start in self._suspects:
            return start + 1
        return min(stop, self._suspects.start) if start < self._suspects.start else stop

    def begin(self, start: int) -> None:
        """Save the index of an entry that is applied alone, as :meth:`batch_stop` describes. Call it only once the
        entry has been read, or a node that is stopped during the read would blame an entry that it never ran."""
        if start <= self._last_index and self._suspects is not None and start in self._suspects:
            self._file.begin(start)

    def acquit(self) -> None:
        """Undo :meth:`begin`: the entry has ended, or failed for a reason other than its command (a time-out)."""
        self._file.begin(0)

    def unreadable(self, index: int, error: Exception) -> None:
        """Note that the entry ``index`` cannot be decoded. Raises: LevelMismatch if an earlier run has decoded it, as
        before a check was added to a command's ``__post_init__``."""
        if not isinstance(self._machine, ClassMachine):
            if index <= self._read_upto:
                raise unreadable_command(self._machine.name, f"entry {index} of the log", error) from error
            self._code = Code()

    def applied(self, index: int, outcome_hash: int, history: OutcomeHistory) -> None:
        """Check the batch that was just applied against the receipts from before the restart, and save a new receipt.

        The batch ends at ``index``. This runs before callers get their results. Raises: ReplayDiffers.
        """
        while self._expected and self._expected[0].log_index <= index:
            receipt = self._expected.popleft()
            if history.hash_at(receipt.log_index) in (None, receipt.outcome_hash):
                self._matched = receipt.log_index
            else:
                self._differs(receipt)
        # Save no hashes during an alarm: they may be wrong, and a correct replay after the fix would then be reported
        # as differing.
        if index > self._receipted and not self._is_outvoted and self.alarm is None:
            self._file.add(index, outcome_hash, self._code.hash)
        elif self._suspects is not None and index in self._suspects:
            self.acquit()  # no receipt shows that the entry has ended

    def _differs(self, receipt: Receipt) -> None:
        found = Divergence(self._node_id, REPLAY, self._matched + 1, receipt.log_index)
        machine = self._machine
        # The value for the setting names the receipt, not the new code, because writing it into a program changes that
        # code. It is void once the receipts are discarded.
        acceptance = f"code-{crc32(b'%d %d %d' % receipt):08x}"
        # In 0.1.14, receipts and the value of the setting had ``machine.code_hash``, which covers fewer modules.
        if not isinstance(machine, ClassMachine) or self._accepted in (acceptance, f"code-{machine.code_hash:08x}"):
            log.warning("%s; it goes on with the new outcome", found)
            self._forget()
        elif receipt.code_hash in (self._code.hash, machine.code_hash):
            log.warning(
                "the code of %s is unchanged, so a command depends on something outside the state, such as the clock or"
                " uuid4(), perhaps in the default of a field; raftkit_core.testing.rehearse names the method%s",
                machine.name,
                run_on_advice(machine),
            )
            self.alarm = found
            self._expected.clear()
        else:
            message = f"the code of {machine.name} has changed, and {found}"
            if self._changed_values:
                message += f"; the initial value or default of {self._changed_values} has changed"
            raise ReplayDiffers(message, hint=self._ways_on(acceptance))

    def _ways_on(self, acceptance: str) -> str:
        shifted_ids = (
            " (careful: if the edit adds or removes a timer, a job or a new_id(), later ids shift; ids that callers"
            " hold then name something else, and finished jobs are queued again)"
        )
        return (
            "start the earlier code on its version of Python and end it normally, which builds a snapshot (with several"
            " members, run raftkit cluster prepare-edit first, and stop all); then start this code."
            " If the earlier code is diverged, first run raftkit"
            " snapshot create on a lone node, or restore a cluster from the snapshot of one node. Or, unless the"
            " members' states differ, let the new outcome stand, with the setting"
            f" accept_replay={acceptance}{shifted_ids * self._code.draws_ids}"
        )

    def restore_differs(self, index: int) -> None:
        """Raise the alarm, because the snapshot at ``index`` has given another state than its commands had left."""
        self.alarm = Divergence(self._node_id, REPLAY, index, index)
        self._expected.clear()

    def set_outvoted(self, is_outvoted: bool) -> None:
        """Set whether this node's state differs from the majority's. Such a node discards its saved hashes of results,
        because a replay with fixed code would differ from them and be reported as a fault."""
        if is_outvoted and not self._is_outvoted:
            self._forget()
        self._is_outvoted = is_outvoted

    def _forget(self) -> None:
        """Discard all saved hashes of results, so that no replay is compared with them any more."""
        self._file.clear()
        self._expected.clear()
        self._receipted = -1

    def close(self) -> None:
        self._file.close()
