"""Keeps one network client for each member, and tracks the calls in progress on it.

Connections outlive leaderships and follow address changes in the membership. Transports are plugins, so the node is
shielded from their faults here: one that raises, returns a wrong type or ignores its timeout fails only that call.
"""

import asyncio
import logging
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from math import inf
from typing import Any, get_args

from raftkit_core.errors import NetworkError, RaftError, RPCTimeout
from raftkit_core.network.interface import RaftNetwork, RaftNetworkFactory, RaftService
from raftkit_core.network.lanes import LaneNetwork
from raftkit_core.network.reply import Reply, failed_reply
from raftkit_core.runtime.callbacks import fatal_on_error
from raftkit_core.runtime.plugin_errors import PluginErrors
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.runtime.stats import NodeStats
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Node
from raftkit_core.types.messages import AppendEntriesResponse, HelloResponse, TransferLeaderResponse, VoteResponse
from raftkit_core.util.tasks import as_future
from raftkit_core.util.timeouts import forget, within

ANSWERS = frozenset((*get_args(AppendEntriesResponse), VoteResponse, TransferLeaderResponse))
"""Valid response types of the calls made here."""

_OWN = frozenset(
    (
        LaneNetwork.append_entries,
        LaneNetwork.heartbeat,
        LaneNetwork.vote,
        LaneNetwork.pre_vote,
        LaneNetwork.transfer_leader,
    )
)

OVERDUE_SECONDS = 1.0
"""Seconds after its deadline at which a call that the transport has not ended is dropped."""


class PeerMethod:
    """Calls one RPC method, such as ``append_entries``, on one peer. :attr:`call` always returns a :class:`Reply`.

    Raftkit's own transports return a ``Reply`` directly. The future that a plugin's transport returns is converted
    here.
    """

    def __init__(
        self, network: RaftNetwork, name: str, stalls: StallDetector, failed: Callable[[BaseException], None]
    ) -> None:
        self._fail = failed
        self.network = network
        self._name = name
        self._peer = getattr(network, "target", "")
        self._stalls = stalls
        self._stats: NodeStats = stalls.figures
        self._function: Callable[[Any, float], Any] = getattr(network, name)
        self._adapted: dict[asyncio.Future[Any], tuple[float, Reply[Any], float]] = {}
        """Plugin calls in progress, by future: when to drop the call, its reply, and its start time."""
        self.observe: Callable[[float], None] = self._observe_first
        """Record the duration of an answered call."""
        is_own = getattr(self._function, "__func__", None) in _OWN
        self.call: Callable[[Any, float], Reply[Any]] = self._function if is_own else self._call_plugin
        """Call with ``(request, timeout)``; the timeout is in seconds. Raises what the transport raises."""

    def start(self, request: Any, timeout: float) -> Reply[Any]:
        """As :attr:`call`, but an exception becomes a failed reply."""
        try:
            return self.call(request, timeout)
        except Exception as error:  # a plugin's error must not stop the node
            return failed_reply(error)

    def _observe_first(self, seconds: float) -> None:
        self._stats.called(self._name, self._peer, seconds, True)
        self.observe = self._stats.calls[(self._name, self._peer)].observe

    def failed(self) -> None:
        """Record a failed call."""
        self._stats.called(self._name, self._peer, 0.0, False)

    # --- plugins ----------------------------------------------------------------------------------------------------

    def _call_plugin(self, request: Any, timeout: float) -> Reply[Any]:
        began = self._stalls.now()
        response: Any = self._stalls.timed(self.network, self._name, self._function, request, timeout)
        reply: Reply[Any] = Reply()
        if isinstance(response, Reply):
            response.then(self._plugin_replied, (reply, began))
            return reply
        future: asyncio.Future[Any] = as_future(response)
        self._adapted[future] = (began + timeout + OVERDUE_SECONDS, reply, began)
        future.add_done_callback(self._plugin_ended)
        return reply

    @fatal_on_error
    def _plugin_replied(self, response: Reply[Any], asked: tuple[Reply[Any], float]) -> None:
        reply, began = asked
        if response.failed:
            reply.set_exception(response.outcome)
        else:
            self._answer(reply, response.outcome, began)

    @fatal_on_error
    def _plugin_ended(self, future: asyncio.Future[Any]) -> None:
        adapted = self._adapted.pop(future, None)
        if adapted is None:
            forget(future)
            return
        _, reply, began = adapted
        if future.cancelled():
            reply.set_exception(NetworkError("the call was cancelled"))
        elif (error := future.exception()) is not None:
            reply.set_exception(error)
        else:
            self._answer(reply, future.result(), began)

    def _answer(self, reply: Reply[Any], response: Any, began: float) -> None:
        reply.seconds = self._stalls.now() - began
        if type(response) in ANSWERS:
            reply.set_result(response)
        else:
            reply.set_exception(
                TypeError(f"the transport returned a {type(response).__name__}, which is not a valid response")
            )

    def sweep(self, now: float) -> None:
        """Drop calls that are long overdue."""
        for future in [future for future, (due, _, _) in self._adapted.items() if due <= now]:
            _, reply, _ = self._adapted.pop(future)
            future.cancel()
            reply.set_exception(RPCTimeout("the transport did not end a call by its deadline"))

    def cancel(self) -> None:
        """Cancel all calls."""
        adapted, self._adapted = self._adapted, {}
        for future, (_, reply, _) in adapted.items():
            reply.cancel()
            future.cancel()


METHODS_KEPT = 256
"""Bounds the methods that are kept for the next call, since members come and go."""

Done = Callable[[Any, BaseException | None, Any], None]
"""Called once with the argument of the call, its error or None, and its response."""


class PeerCalls:
    """Runs independent calls to peers. Each call's ``done`` callback runs once, unless :meth:`cancel` is called
    first."""

    def __init__(self, stalls: StallDetector, failed: Callable[[BaseException], None]) -> None:
        self._fail = failed
        self._stalls = stalls
        self._methods: dict[tuple[str, str], PeerMethod] = {}
        self._pending: dict[Reply[Any], PeerMethod] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def start(
        self, network: RaftNetwork, name: str, request: Any, timeout: float, done: Done, argument: Any = None
    ) -> None:
        """Call ``network.name(request, timeout)``, then ``done(argument, error, response)``."""
        key = (getattr(network, "target", ""), name)
        method = self._methods.get(key)
        if method is None or method.network is not network:
            if len(self._methods) >= METHODS_KEPT:
                self._methods.clear()
            method = self._methods[key] = PeerMethod(network, name, self._stalls, self._fail)
        reply = method.start(request, timeout)
        self._pending[reply] = method
        reply.then(self._replied, (method, done, argument))

    @fatal_on_error
    def _replied(self, reply: Reply[Any], asked: tuple[PeerMethod, Done, Any]) -> None:
        method, done, argument = asked
        self._pending.pop(reply, None)
        if reply.failed:
            method.failed()
            done(argument, reply.outcome, None)
        else:
            method.observe(reply.seconds)
            done(argument, None, reply.outcome)

    def sweep(self, now: float) -> None:
        """Drop calls that are long overdue."""
        for method in set(self._pending.values()):
            method.sweep(now)

    def cancel(self) -> None:
        """Cancel all calls."""
        pending, self._pending = self._pending, {}
        for reply, method in pending.items():
            method.cancel()
            reply.cancel()


log = logging.getLogger("raftkit.runtime")

REPLACED_SECONDS = 5.0
"""How long calls in progress on a replaced connection may take to end."""


class PeerTable:
    """Creates a network client for a peer when it is first needed. Closing a client never waits for the peer."""

    def __init__(self, factory: RaftNetworkFactory, service: RaftService, errors: PluginErrors) -> None:
        self._errors = errors
        self._factory = factory
        self._service = service
        self._clients: dict[NodeId, tuple[Node, RaftNetwork]] = {}
        self._replaced: dict[RaftNetwork, asyncio.TimerHandle] = {}
        """Clients that were replaced by new ones, each with the timer that closes it."""
        self._closing: dict[asyncio.Task[None], None] = {}
        self.last_error: dict[NodeId, str] = {}
        """Message of the last failed call to a peer; removed by the next success."""
        self._on_failure: Callable[[NodeId, BaseException], None] = lambda target, error: None

    def on_failure(self, callback: Callable[[NodeId, BaseException], None]) -> None:
        self._on_failure = callback

    def get(self, target: NodeId, node: Node) -> RaftNetwork:
        """Return the client for ``target`` at ``node``. If the peer's address or the id of its storage has changed,
        open a new connection, because a node with empty storage joins the cluster only through the handshake of a new
        connection.

        Raises: ConfigError if the address does not fit this transport.
        """
        known = self._clients.get(target)
        if known is not None:
            if known[0].peer == node.peer and known[0].store_id == node.store_id:
                return known[1]
            self._close(known[1])
        client = self._factory.connect(target, node, self._service)
        self._clients[target] = (node, client)
        return client

    def round_trip(self, target: NodeId) -> float:
        """The seconds of the quickest call to ``target``; 0 if that is unknown."""
        _, client = self._clients.get(target, (None, None))
        seconds = client._round_trip if isinstance(client, LaneNetwork) else inf
        return 0.0 if seconds == inf else seconds

    def renew(self, target: NodeId) -> None:
        """Use a new connection for the next call to ``target``: the old one may lead to a process that is no longer at
        its address."""
        known = self._clients.pop(target, None)
        if known is not None:
            client = known[1]
            self._replaced[client] = asyncio.get_running_loop().call_later(REPLACED_SECONDS, self._close, client)

    async def hello(self, target: NodeId, node: Node, timeout: float) -> HelloResponse:
        """Open a new connection to the address in ``node``, and ask the process there to identify itself. Raises:
        RPCError, IdentityError, ConfigError, TimeoutError."""
        with self.separate(target, node) as client:
            return await within(client.hello(timeout), timeout + OVERDUE_SECONDS, f"a hello to {target}")

    @contextmanager
    def separate(self, target: NodeId, node: Node) -> Iterator[RaftNetwork]:
        """Give a client with new connections, which are closed after the block. Raises: ConfigError."""
        client = self._factory.connect(target, node, self._service)
        try:
            yield client
        finally:
            self._close(client)

    async def who_answers(self, target: NodeId, node: Node, timeout: float) -> HelloResponse | None:
        """Like :meth:`hello`, but return None instead of raising if nothing answers at the address, or another node
        than ``target`` does."""
        try:
            return await self.hello(target, node, timeout)
        except Exception as error:  # a network plugin may raise anything
            if not isinstance(error, RaftError | TimeoutError):
                self._errors.failed(self._factory, "hello", error, "a new connection to a peer fails")
            log.debug("%s does not answer at %s: %s", target, node.peer, error)
            return None

    def keep_only(self, nodes: Mapping[NodeId, Node], also: frozenset[NodeId]) -> None:
        """Close the clients of all nodes that are neither members nor in ``also``."""
        for target in [target for target in self._clients if target not in nodes and target not in also]:
            self._close(self._clients.pop(target)[1])
            self.last_error.pop(target, None)

    def retire_others(self, nodes: Mapping[NodeId, Node], also: Container[NodeId | None]) -> None:
        """As :meth:`keep_only`, but let calls in progress end, such as a write that a former leader is answering."""
        known = [*self._clients, *self.last_error]  # closing a client makes its last call fail afterwards
        for target in [target for target in known if target not in nodes and target not in also]:
            self.renew(target)
            self.last_error.pop(target, None)

    def failed(self, target: NodeId, error: BaseException) -> None:
        """Record the error of a failed call to ``target``. Of consecutive failures, only the first is logged."""
        text = str(error) or type(error).__name__
        if target not in self.last_error:
            log.info("cannot reach %s: %s", target, text)
        self.last_error[target] = text
        self._on_failure(target, error)
        if not isinstance(error, RaftError | asyncio.CancelledError):
            self._errors.failed(self._factory, "", error, "calls to other nodes fail")

    def succeeded(self, target: NodeId) -> None:
        if self.last_error:
            self.last_error.pop(target, None)

    def _close(self, client: RaftNetwork) -> None:
        self._replaced.pop(client, None)
        task = asyncio.Task(client.close())
        self._closing[task] = None
        task.add_done_callback(self._closed)

    def _closed(self, task: asyncio.Task[None]) -> None:
        self._closing.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.warning("closing a connection failed: %s", error)

    async def close(self, grace: float) -> None:
        """Close every client, within ``grace`` seconds."""
        for _, client in self._clients.values():
            self._close(client)
        self._clients.clear()
        for client, timer in list(self._replaced.items()):
            timer.cancel()
            self._close(client)
        if self._closing:
            tasks = list(self._closing)
            await asyncio.wait(tasks, timeout=grace)
            late = [task for task in tasks if not task.done()]
            for task in late:
                task.cancel()
            if late:
                await asyncio.wait(late, timeout=grace)
