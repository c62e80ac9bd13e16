"""Records the digest of a state machine before its first entry.

Data that a node has by then is in no log entry, so the other nodes never get it. If the states differ later, these
digests show that this is the cause, and that the node with the data must not be wiped.
"""

from collections.abc import Awaitable

from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.kv import KV_MACHINE
from raftkit_core.util.timeouts import within

INITIAL_DIGEST_SECONDS = 10.0
DIGEST_TOO_SLOW = "too large"
"""Stands for a digest that has taken longer. An empty state has none of these."""


async def record_initial_digest(machine: RaftStateMachine, identity: Identity, stalls: StallDetector) -> None:
    """Call this at the start of a node that has no entry yet. Raises: StorageError."""
    if machine.name == KV_MACHINE or isinstance(machine, ClassMachine):
        return  # keys begin empty, and classes compare their initial values in the handshake
    try:
        taken = stalls.timed(machine, "digest", machine.digest_in_steps)
        digest = await within(taken, INITIAL_DIGEST_SECONDS, "a digest") if isinstance(taken, Awaitable) else taken
    except TimeoutError:
        digest = DIGEST_TOO_SLOW
    except Exception as error:
        stalls.errors.failed(machine, "digest", error, "this node's state is not compared with the others")
        return
    if isinstance(digest, str):
        await identity.save_initial_digest(digest[:64])
