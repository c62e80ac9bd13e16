"""The exit status of ``raftkit`` for each error code. Scripts rely on it.

Does not import the core, so that ``raftkit --help`` is fast.
"""

from typing import Final

OK: Final = 0
UNEXPECTED: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
"""Not found, or a comparison failed."""
NO_QUORUM: Final = 4
"""There is no leader, no quorum or no response. The request was not applied."""
CHECK_FAILED: Final = 5
"""A check ran and found something wrong."""
OUTCOME_UNKNOWN: Final = 6
ACCESS: Final = 7
CONFLICT: Final = 8
"""The cluster refused the change: another one is under way, or a precondition failed."""
CONFIG: Final = 9
"""Configuration, plugin or environment (a port in use)."""
STORAGE: Final = 10
"""A node's stored data is corrupt, locked, retired (barred from further use), or belongs to another node."""
ONE_WAY: Final = 12
"""A new release of a class is safe for a rolling deploy, but cannot be rolled back."""
TIMEOUT: Final = 124
INTERRUPTED: Final = 130
TERMINATED: Final = 143

EXIT_CODES: Final[dict[str, int]] = {
    # core: raftkit_core.errors
    "RAFT_ERROR": UNEXPECTED,
    "FATAL": UNEXPECTED,
    "STOPPED": UNEXPECTED,
    "FORWARD_TO_LEADER": NO_QUORUM,
    "NO_QUORUM": NO_QUORUM,
    "LEADERSHIP_LOST": NO_QUORUM,
    "LOCK_LOST": CONFLICT,
    "LOCK_HELD": CONFLICT,
    "NOT_APPLIED": NO_QUORUM,
    "OUTCOME_UNKNOWN": OUTCOME_UNKNOWN,
    "OVERLOADED": NO_QUORUM,
    "NO_SPACE": CONFLICT,
    "CONDITION_FAILED": CONFLICT,
    "BAD_COMMAND": USAGE,
    "LEVEL_TOO_LOW": CONFLICT,
    "COMMAND_REJECTED": CONFLICT,
    "PRECONDITION_FAILED": NOT_FOUND,
    "LEASE_NOT_FOUND": NOT_FOUND,
    "TOO_MANY_KEYS": CONFLICT,
    "COMPACTED": CONFLICT,
    "SESSION_EXPIRED": CONFLICT,
    "SESSION_EVICTED": CONFLICT,
    "TOO_MANY_SESSIONS": CONFLICT,
    "TOO_MANY_PLACES": CONFLICT,
    "SESSION_FULL": CONFLICT,
    "SERIAL_REUSED": CONFLICT,
    "RESULT_FORGOTTEN": OUTCOME_UNKNOWN,
    "CHANGE_MEMBERSHIP": CONFLICT,
    "MEMBERSHIP_IN_PROGRESS": CONFLICT,
    "MEMBERSHIP_CHANGED": CONFLICT,
    "EMPTY_MEMBERSHIP": CONFLICT,
    "LEARNER_NOT_FOUND": CONFLICT,
    "QUORUM_WOULD_BE_LOST": CONFLICT,
    "STORE_ID_CHANGE": CONFLICT,
    "TRANSFER_FAILED": CONFLICT,
    "INITIALIZE": CONFLICT,
    "ALREADY_INITIALIZED": CONFLICT,
    "NOT_IN_MEMBERS": CONFLICT,
    "IDENTITY": STORAGE,
    "LEVEL_MISMATCH": STORAGE,
    "REPLAY_DIFFERS": STORAGE,
    "DIVERGED": CHECK_FAILED,
    "NEEDS_REJOIN": STORAGE,
    "LOG_REVERSION": STORAGE,
    "STORE_IN_USE": STORAGE,
    "STORAGE": STORAGE,
    "STORAGE_LOCKED": STORAGE,
    "STORAGE_CORRUPT": STORAGE,
    "STORAGE_FULL": STORAGE,
    "STORE_LOST_WRITES": STORAGE,
    "RPC": NO_QUORUM,
    "UNREACHABLE": NO_QUORUM,
    "NETWORK": NO_QUORUM,
    "RPC_TIMEOUT": TIMEOUT,
    "PAYLOAD_TOO_LARGE": USAGE,
    "PEER_BUSY": NO_QUORUM,
    "REMOTE": UNEXPECTED,
    "CONFIG": CONFIG,
    "PLUGIN": CONFIG,
    "UNKNOWN_SCHEME": CONFIG,
    "UNKNOWN_OPTION": CONFIG,
    "BAD_ADAPTER_URL": CONFIG,
    "DUPLICATE_SCHEME": CONFIG,
    "BROKEN_PLUGIN": CONFIG,
    "WAIT_TIMEOUT": TIMEOUT,
    "ADDRESS_IN_USE": CONFIG,
    "ACCESS_DENIED": ACCESS,
    "BAD_REQUEST": USAGE,
    "REQUEST_TOO_LARGE": USAGE,
    "NOT_FOUND": NOT_FOUND,
    # errors of the command line itself: raftkit_cli.invocation.failures
    "UNEXPECTED": UNEXPECTED,
    "USAGE": USAGE,
    "SYSTEM": CONFIG,
    "CONFIRMATION_REQUIRED": USAGE,
    "DECLINED": UNEXPECTED,
    "INTERRUPTED": INTERRUPTED,
    "TERMINATED": TERMINATED,
    "TIMEOUT": TIMEOUT,
    "DEMO_FAILED": CHECK_FAILED,
    "CHECK_FAILED": CHECK_FAILED,
    "DEGRADED": CHECK_FAILED,
    "SPLIT": CHECK_FAILED,
    "NOT_LINEARIZABLE": CHECK_FAILED,
    "DEPLOY_REFUSED": CHECK_FAILED,
    "DEPLOY_ONE_WAY": ONE_WAY,
    "UNDECIDED": CHECK_FAILED,
    "UNKNOWN_CONTEXT": CONFIG,
    "NO_LOCAL_CLUSTER": NOT_FOUND,
    "UNKNOWN_NODE": NOT_FOUND,
    "NODE_NOT_RUNNING": CONFLICT,
    "NODE_FAILED": CHECK_FAILED,
    "NO_LEADER": NO_QUORUM,
    "FILE_EXISTS": CONFLICT,
}


def exit_code_of(code: str) -> int:
    """The exit status for an error code; 1 for an unknown one, such as that of a plugin."""
    return EXIT_CODES.get(code, UNEXPECTED)
