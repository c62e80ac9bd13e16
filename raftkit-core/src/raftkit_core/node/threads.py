"""The threads of blocking nodes. The groups at one address share a listener, and so must share its event loop."""

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from raftkit_core.config_file import NodeFile, load_node_file
from raftkit_core.defaults import DEFAULT_NETWORK
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_core.util.forks import close_in_children, notice_fork
from raftkit_core.util.loop_thread import LoopThread


class GroupAddress(NamedTuple):
    group: str
    listener: tuple[object, object]
    """The node id and the network."""

    def is_beside(self, other: GroupAddress) -> bool:
        return self.listener == other.listener and self.group != other.group


def address_of(args: Sequence[object], options: Mapping[str, Any]) -> GroupAddress:
    """Return where ``open_raft`` serves a node with these arguments. Raises: ConfigError."""
    node_id = args[0] if args else options.get("node_id")
    file = NodeFile() if options.get("config_file") is None else load_node_file(options["config_file"])
    network = options.get("network") or file.network or DEFAULT_NETWORK
    return GroupAddress(options.get("group") or file.group or DEFAULT_GROUP, (node_id or file.node_id, network))


class NodeThreads[T]:
    """Starts a thread for the first node at an address, and stops it after the last. Thread-safe."""

    def __init__(self) -> None:
        self.close_in_child()
        close_in_children(self)

    def close_in_child(self) -> None:
        self._lock = threading.RLock()
        self._users: dict[T, tuple[LoopThread, GroupAddress | None]] = {}

    def join(self, node: T, address: GroupAddress | None, close: Callable[[LoopThread], None]) -> LoopThread:
        """Return the thread for ``node``. ``close`` is called with it if it still runs when the program ends."""
        notice_fork()
        with self._lock:
            shared = (used for used, other in self._users.values() if address and other and address.is_beside(other))
            thread: LoopThread = next(shared, None) or LoopThread("node", lambda: close(thread))
            self._users[node] = thread, address
            return thread

    def nodes_on(self, thread: LoopThread) -> list[T]:
        return [node for node, (used, _) in self._users.copy().items() if used is thread]

    def leave(self, node: T, thread: LoopThread) -> None:
        """Idempotent."""
        notice_fork()
        with self._lock:
            self._users.pop(node, None)
            is_last = not self.nodes_on(thread)
        if is_last:
            thread.stop()
