"""Holders and waiters for the tests of status displays."""

from raftkit_core import Raft
from raftkit_core.types.locks import Enter
from raftkit_core.types.operations import AcquireLock, OpenSession
from raftkit_core.types.session import SessionSerial


async def fill_lines(raft: Raft) -> list[int]:
    """Request 13 locks, with 16 holders and 6 waiters. Returns the sessions; the first six are in ``lock/report``."""
    sessions = []
    for enter in [
        *[Enter("lock/report")] * 6,
        *(Enter("elect/scheduler", b"10.0.0.%d:8000" % number) for number in (5, 6)),
        Enter("elect/<img src=x>" + "長" * 400, b"\x1b[2J<b>\xff" + b"v" * 1000),
        *(Enter("register/web", b"web-%d.example:443" % number, 0) for number in range(4)),
        *(Enter(f"semaphore/imports/customer-{number}", capacity=2) for number in range(9)),
    ]:
        session = (await raft.call(OpenSession(600_000))).session
        await raft.call(AcquireLock(enter, SessionSerial(session, 1)))
        sessions.append(session.id)
    return sessions
