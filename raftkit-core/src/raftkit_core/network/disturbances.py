"""Simulated faults of the in-process network: lost, refused and delayed messages, and hooks that inspect messages."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from raftkit_core.errors import Unreachable
from raftkit_core.network.wire import Kind, decode_frame, decode_request, kind_of, request_kind
from raftkit_core.types.ids import NodeId

KIND_NAMES = {int(kind): kind.name.lower() for kind in Kind}

"""Message kinds for hooks and ``counts``, in lower case."""

DROP = "drop"
"""Result of a hook: drop the message."""

PreHook = Callable[[NodeId, NodeId, str, Any], float | str | None]
"""Called with ``(src, dst, kind, message)`` for every request; ``kind`` is a lower-case ``Kind``. The hook returns None
to deliver the request, :data:`DROP` to drop it, or a number of seconds to delay it and all later messages on its
channel. If the hook raises an ``RPCError``, the call fails with that error."""

PostHook = Callable[[NodeId, NodeId, str], str | None]
"""Called with ``(src, dst, kind)`` for every response. Returns None to deliver it, or :data:`DROP`."""


class Disturbances:
    """The simulated faults of one in-process network (a hub).

    ``counts`` counts requests by kind, including hellos. ``latency`` is added to every message, in seconds.
    """

    def __init__(self) -> None:
        self._pre_hook: PreHook | None = None
        self._post_hook: PostHook | None = None
        self._latency = 0.0
        self.counts: Counter[str] = Counter()
        self._cuts: dict[tuple[NodeId, NodeId], bool] = {}
        self._isolated: dict[NodeId, bool] = {}
        self.is_undisturbed = True
        """Whether every message is delivered at once."""

    def cut(self, src: NodeId, dst: NodeId, *, silent: bool = True) -> None:
        """Drop requests and responses from ``src`` to ``dst``. If not ``silent``, requests fail at once."""
        self._cuts[(src, dst)] = silent
        self._changed()

    def isolate(self, node_id: NodeId, *, silent: bool = True) -> None:
        """Drop all messages from and to ``node_id``."""
        self._isolated[node_id] = silent
        self._changed()

    def partition(self, *sides: set[NodeId], silent: bool = True) -> None:
        """Drop all messages between the sides."""
        for side in sides:
            for other in sides:
                if other is not side:
                    for src in sorted(side):
                        for dst in sorted(other):
                            self.cut(src, dst, silent=silent)

    def heal(self, node_id: NodeId | None = None) -> None:
        """Undo all cuts and isolations, or those of ``node_id``."""
        if node_id is None:
            self._cuts.clear()
            self._isolated.clear()
        else:
            self._isolated.pop(node_id, None)
            self._cuts = {pair: silent for pair, silent in self._cuts.items() if node_id not in pair}
        self._changed()

    def fault(self, src: NodeId, dst: NodeId) -> str | None:
        """Return the fault for messages from ``src`` to ``dst``: ``silent`` if they are dropped, ``refused`` if
        requests fail at once, or None if there is no fault."""
        if not self._cuts and not self._isolated:
            return None
        silent = self._cuts.get((src, dst))
        if silent is None and src != dst:
            silent = self._isolated.get(src, self._isolated.get(dst))
        return None if silent is None else "silent" if silent else "refused"

    @property
    def pre_hook(self) -> PreHook | None:
        """Called for every request."""
        return self._pre_hook

    @pre_hook.setter
    def pre_hook(self, hook: PreHook | None) -> None:
        self._pre_hook = hook
        self._changed()

    @property
    def post_hook(self) -> PostHook | None:
        """The hook that is called for each response. It misses responses to requests sent before the hook was set."""
        return self._post_hook

    @post_hook.setter
    def post_hook(self, hook: PostHook | None) -> None:
        self._post_hook = hook
        self._changed()

    @property
    def latency(self) -> float:
        return self._latency

    @latency.setter
    def latency(self, seconds: float) -> None:
        self._latency = seconds
        self._changed()

    def _changed(self) -> None:
        self.is_undisturbed = not (
            self._cuts or self._isolated or self._latency or self._pre_hook is not None or self._post_hook is not None
        )

    def judge(self, src: NodeId, dst: NodeId, frame: bytes) -> float | str | None:
        """Apply the simulated faults and the request hook to one request. Return its delay in seconds, None for no
        delay, or :data:`DROP`. Raises: RPCError, with which the call must fail."""
        kind = request_kind(kind_of(frame))
        name = KIND_NAMES[int(kind)]
        self.counts[name] += 1
        fault = self.fault(src, dst)
        if fault == "refused":
            raise Unreachable(f"{dst} cannot be reached from {src}")
        delay: float | str | None = None
        if self.pre_hook is not None:
            delay = self.pre_hook(src, dst, name, decode_request(kind, decode_frame(frame).body))
        if fault == "silent" or delay == DROP:
            return DROP
        return delay
