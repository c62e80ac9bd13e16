"""The read behind the keep-alive of a lease. ``keep_alives`` says why it may pass unapplied entries."""

from collections.abc import Callable, Iterable
from functools import partial

from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.keep_alives import UnappliedEnds
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.runtime.views import LogView
from raftkit_core.types.keys import ExpireLeases, Revoke


class LeaseReads:
    """Gives ``leases`` the one thing that it needs of the log."""

    def __init__(self, host: ServiceHost, core: LogView, reads: LinearizableReads) -> None:
        self._host = host
        self._core = core
        self._reads = reads
        self._unapplied = UnappliedEnds(core, host.machine.name, self._ended_leases)

    async def confirm(self, lease_id: int, is_granted: Callable[[int], bool], timeout: float) -> Callable[[], bool]:
        """Wait until the applied state tells whether the lease exists. The result says whether this node has led ever
        since. Raises: ForwardToLeader, QuorumNotEnough, WaitTimeout."""
        core = self._core
        period = core.engine.period
        await self._reads.ensure_leading(timeout, partial(self._may_pass, lease_id, is_granted))
        core.check_readable()
        return lambda: core.fatal is None and core.engine.period == period != 0

    async def _may_pass(self, lease_id: int, is_granted: Callable[[int], bool], read_index: int) -> bool:
        return is_granted(lease_id) and await self._unapplied.spare(lease_id, read_index)

    def _ended_leases(self, body: bytes) -> Iterable[int]:
        match self._host.machine.codec.decode_command(body):
            case Revoke(lease):
                return [lease]
            case ExpireLeases(leases):
                return leases
        return []
