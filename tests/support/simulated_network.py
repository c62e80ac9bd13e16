"""TCP in memory: sockets with latency, bandwidth, flow control, partitions, resets and silent drops.

:class:`Socket` replaces ``socket.socket``, so asyncio's own transports and every protocol above them run unchanged. A
socket belongs to the simulated process in ``OWNER``, whose name is its host's name, ``#`` and a number.
Without an owner, it belongs to the host ``localhost``.
"""

import errno
import itertools
import os
import socket
import sys
from collections import Counter, deque
from contextvars import Context
from random import Random
from selectors import EVENT_READ, EVENT_WRITE

from raftkit_core.testing.virtual_time import OWNER

WINDOW_BYTES = 256 * 1024
"""A sender must wait while this many of its bytes are unread."""
RETRANSMIT_SECONDS = 0.2
PACKET_BYTES = 4096
FIRST_DESCRIPTOR = 1_000_000
"""Above all real file descriptors."""


def host_of(process):
    return process.partition("#")[0]


def error_of(number):
    return OSError(number, os.strerror(number))


class Network:
    def __init__(self, loop, seed):
        self.loop = loop
        self.seed = seed
        self.latency = (0.0002, 0.002)
        self.distances = {}
        """The seconds that a packet takes beyond ``latency``, by its sending and its receiving host."""
        self.links = {}
        """The narrow links, by their sending and their receiving host."""
        self.cuts = set()
        """Pairs of a sending and a receiving host. What is sent between them is held up until the cut is removed."""
        self.powered_off = set()
        """Hosts that answer nothing, not even with a reset."""
        self.ended = set()
        """Processes that were killed. They can open no more sockets."""
        self.sockets = {}
        self.listeners = {}
        self.balancer = None
        self.stirred = {}
        """The sockets that may be ready to read or write."""
        self.numbers = itertools.count(FIRST_DESCRIPTOR)
        self.routes = Counter()
        """The number of routes so far, by their two hosts."""
        self.context = Context()
        """Packets travel in this context, so that they also arrive while their sender is paused."""
        self._hosts = {}

    def ip_of(self, host):
        ip = next((ip for ip, known in self._hosts.items() if known == host), f"127.0.0.{len(self._hosts) + 1}")
        self._hosts[ip] = host
        return ip

    def host_at(self, ip):
        return self._hosts[ip]

    def cut(self, sources, targets):
        self.cuts.update(itertools.product(sources, targets))

    def narrow(self, sources, targets, bytes_per_second):
        for hosts in itertools.product(sources, targets):
            self.links[hosts] = Link(self, bytes_per_second)

    def separate(self, one_side, other_side, round_trip):
        for one, other in itertools.product(one_side, other_side):
            self.distances[one, other] = self.distances[other, one] = round_trip / 2

    def partition(self, one_side, other_side):
        self.cut(one_side, other_side)
        self.cut(other_side, one_side)

    def connections_of(self, host):
        return [each for each in self.sockets.values() if each.host == host and each.peer is not None]

    def kill(self, process, *, silently=False):
        """Close the sockets of ``process``. With ``silently``, its peers learn that only when they send something."""
        self.ended.add(process)
        for each in [each for each in self.sockets.values() if each.process == process]:
            each.release(silently=silently)


class Link:
    """One direction between two hosts. The routes share its bandwidth: they take turns, with one packet each."""

    def __init__(self, network, bytes_per_second):
        self._network = network
        self._bytes_per_second = bytes_per_second
        self.queues = {}
        self._is_busy = False

    def send(self, route, size, *packet):
        self.queues.setdefault(route, deque()).append((size, packet))
        if not self._is_busy:
            self._send_next()

    def _send_next(self):
        self._is_busy = bool(self.queues)
        if self._is_busy:
            queue = self.queues.pop(route := next(iter(self.queues)))
            size, packet = queue.popleft()
            if queue:
                self.queues[route] = queue
            seconds = size / self._bytes_per_second
            route.travel(*packet, seconds)
            self._network.loop.call_later(seconds, self._send_next, context=self._network.context)


class Route:
    """One direction of a connection. It runs the callbacks that stand for packets in order, each after a latency.

    It draws its own random numbers, because servers go through their connections in an order that differs between runs.
    """

    def __init__(self, network, source, target):
        self._network = network
        self._hosts = (source, target)
        network.routes[self._hosts] += 1
        self._random = Random(f"{network.seed}/{source}/{target}/{network.routes[self._hosts]}")
        self._packets = deque()
        self.is_dropped = False

    def send(self, arrive, *arguments, size=0):
        if self.is_dropped:
            return
        if (link := self._network.links.get(self._hosts)) is None:
            self.travel(arrive, arguments, 0)
        else:
            link.send(self, size, arrive, arguments)

    def send_data(self, arrive, data):
        step = PACKET_BYTES if self._hosts in self._network.links else WINDOW_BYTES
        for start in range(0, len(data) or 1, step):
            self.send(arrive, part := data[start : start + step], size=len(part))

    def travel(self, arrive, arguments, seconds):
        network = self._network
        seconds += self._random.uniform(*network.latency) + network.distances.get(self._hosts, 0)
        self._packets.append((network.loop.time() + seconds, arrive, arguments))
        if len(self._packets) == 1:
            self._wake_at(self._packets[0][0])

    def discard(self):
        """Lose the packets that are under way."""
        self._packets.clear()
        if (link := self._network.links.get(self._hosts)) is not None:
            link.queues.pop(self, None)

    def _wake_at(self, time):
        self._network.loop.call_at(time, self._deliver, time, context=self._network.context)

    def _deliver(self, now):
        network, packets = self._network, self._packets
        if packets and (self._hosts in network.cuts or self._hosts[1] in network.powered_off):
            self._wake_at(now + RETRANSMIT_SECONDS * self._random.uniform(1, 4))
            return
        while packets and packets[0][0] <= now:
            _, arrive, arguments = packets.popleft()
            arrive(*arguments)
        if packets:
            self._wake_at(packets[0][0])


class Socket:
    """A non-blocking TCP socket."""

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP

    def __init__(self, network, process=None):
        self._network = network
        self.process = process or OWNER.get() or "localhost"
        if self.process in network.ended:
            raise error_of(errno.ENETDOWN)
        self.host = host_of(self.process)
        self._descriptor = next(network.numbers)
        self._address = (network.ip_of(self.host), 10_000 + self._descriptor % 50_000)
        self.peer = None
        self.balanced_at = None
        """When the balancer last passed a packet, if this socket has connected to it."""
        self._route = None
        self._backlog = None
        self._received = bytearray()
        self._unread = 0
        """The bytes that this socket has sent and its peer has not read."""
        self._has_eof = self._is_released = False
        self._error = 0
        network.sockets[self._descriptor] = self

    # --- faults -------------------------------------------------------------------------------------------------------

    def reset(self):
        """Break the connection at both ends, and lose what is under way."""
        for end in (self, self.peer):
            end._route.discard()
            end._fail(errno.ECONNRESET)

    def drop(self):
        """Lose all further packets of the connection, as a firewall does that has forgotten it."""
        for end in (self, self.peer):
            end._route.discard()
            end._route.is_dropped = True

    def release(self, *, silently=False):
        """Close the socket as the system does, whether or not its process goes on to use it."""
        if self._is_released:
            return
        self._is_released = True
        del self._network.sockets[self._descriptor]
        if self._backlog is not None:
            del self._network.listeners[self._address]
            for waiting in self._backlog:
                waiting.release(silently=silently)
        elif self.peer is not None and silently:
            self._route.discard()
        elif self.peer is not None and self._received:
            self._route.send(self.peer._fail, errno.ECONNRESET)
        elif self.peer is not None:
            self._route.send(self.peer._end)
        self._received.clear()
        self._fail(errno.ECONNRESET)

    # --- packets that arrive ------------------------------------------------------------------------------------------

    def _request(self, address):
        network = self._network
        listener = network.listeners.get(address)
        back = Route(network, network.host_at(address[0]), self.host)
        if self._is_released:
            return
        if listener is None:
            back.send(self._fail, errno.ECONNREFUSED)
            return
        accepted = Socket(network, listener.process)
        accepted._address, accepted._route, accepted.peer = address, back, self
        back.send(self._establish, accepted)
        listener._backlog.append(accepted)
        listener._stir()

    def _establish(self, peer):
        self.peer = peer
        self._receive(b"")

    def _receive(self, data):
        if self._is_released:
            self._route.send(self.peer._fail, errno.ECONNRESET)
        elif not self._error:
            self._received += data
            self._stir()

    def _end(self):
        self._has_eof = True
        self._stir()

    def _fail(self, number):
        self._error = self._error or number
        self._stir()

    def _stir(self):
        self._network.stirred[self] = None

    @property
    def events(self):
        """What a selector reports for this socket now."""
        can_read = self._error or self._received or self._has_eof or self._backlog
        can_write = self._error or (self.peer is not None and self._unread < WINDOW_BYTES)
        return (EVENT_READ if can_read else 0) | (EVENT_WRITE if can_write else 0)

    # --- the interface of socket.socket -------------------------------------------------------------------------------

    def bind(self, address):
        if address in self._network.listeners:
            raise error_of(errno.EADDRINUSE)
        host, port = address
        self._address = (host, port or self._address[1])

    def listen(self, backlog=0):
        self._backlog = deque()
        self._network.listeners[self._address] = self

    def accept(self):
        if self._error:
            raise error_of(self._error)
        if not self._backlog:
            raise BlockingIOError
        accepted = self._backlog.popleft()
        return accepted, accepted.getpeername()

    def connect(self, address):
        if (balancer := self._network.balancer) is not None and address == balancer.address:
            address, self.balanced_at = balancer.choose(self.host), self._network.loop.time()
        self._route = Route(self._network, self.host, self._network.host_at(address[0]))
        self._route.send(self._request, address)
        raise BlockingIOError

    def send(self, data):
        if self._error:
            raise error_of(self._error)
        if self._unread >= WINDOW_BYTES:
            if sys.platform == "win32":
                return 0  # after the error, a selector loop without sendmsg drops the data; Windows uses another loop
            raise BlockingIOError
        for end in (self, self.peer):
            if end.balanced_at is not None and end.peer is not None:
                self._network.balancer.pass_packet(end)
        taken = bytes(data[: WINDOW_BYTES - self._unread])
        self._unread += len(taken)
        self._route.send_data(self.peer._receive, taken)
        return len(taken)

    def sendmsg(self, buffers):
        return self.send(b"".join(buffers))

    def recv(self, size):
        if data := bytes(self._received[:size]):
            del self._received[:size]
            self.peer._unread -= len(data)
            self.peer._stir()
        elif not self._has_eof:
            raise error_of(self._error or errno.EAGAIN)
        return data

    def recv_into(self, buffer):
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def shutdown(self, how):
        self._route.send(self.peer._end)

    def close(self):
        self.release()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()

    def fileno(self):
        return self._descriptor

    def getsockname(self):
        return self._address

    def getpeername(self):
        if self.peer is None:
            raise error_of(errno.ENOTCONN)
        return self.peer._address

    def getsockopt(self, level, option):
        return self._error if option == socket.SO_ERROR else 0

    def gettimeout(self):
        return 0.0

    def setsockopt(self, *option):
        pass

    def setblocking(self, flag):
        pass
