"""An event loop that replaces everything through which the real machine could change a test: sockets, clocks and
random numbers."""

import asyncio
import gc
import os
import random
import selectors
import socket
import time
from contextlib import ExitStack, contextmanager

import aiohttp.connector
import pytest
from simulated_network import Network, Socket

from raftkit_core.clock import SystemClock
from raftkit_core.testing.virtual_time import OWNER, WALL_START, VirtualTimeLoop
from raftkit_core.util import checkpoint


class NetworkLoop(VirtualTimeLoop):
    """Virtual time with the sockets of ``network``. Until it is closed, the process depends only on ``seed``."""

    create_connection = asyncio.BaseEventLoop.create_connection
    create_server = asyncio.BaseEventLoop.create_server

    def __init__(self, seed):
        super().__init__()
        self.network = Network(self, seed)
        self._selector = _Selector(self)
        self._replacements = ExitStack()
        self._replacements.enter_context(_replace_machine(self, seed))

    def close(self):
        with self._replacements:
            super().close()

    def jump(self, timeout):
        # A timeout can be too short to change a float. Code that then waits for the rest of it needs a running clock.
        if self._iterations_at_once > 100:
            self._virtual_now += 1e-9
        super().jump(timeout)

    async def getaddrinfo(self, host, port, **options):
        return [(Socket.family, Socket.type, Socket.proto, "", ("127.0.0.1" if host == "localhost" else host, port))]


class _Selector(selectors.SelectSelector):
    """Reports the ready sockets of processes that are not paused. If there are none, it advances the time."""

    def __init__(self, loop):
        super().__init__()
        self._loop = loop
        self._network = loop.network
        self._keys = {}

    def register(self, fileobj, events, data=None):
        key = super().register(fileobj, events, data)
        self._keys[key.fd] = key
        if key.fd in self._network.sockets:
            self._network.stirred[self._network.sockets[key.fd]] = None
        return key

    def modify(self, fileobj, events, data=None):
        self.unregister(fileobj)
        return self.register(fileobj, events, data)

    def unregister(self, fileobj):
        return self._keys.pop(super().unregister(fileobj).fd)

    def select(self, timeout=None):
        ready, stirred = [], self._network.stirred
        for each in list(stirred):
            key = self._keys.get(each.fileno())
            if key is None or not (events := key.events & each.events):
                del stirred[each]
            elif not self._loop.is_frozen(each.process):
                ready.append((key, events))
        self._loop.jump(0 if ready else timeout)
        return ready


class _ForEachProcess(dict):
    """Stands for a table by event loop. Simulated processes share a loop, but a paused one must not hold up others."""

    def get(self, loop):
        return super().get(OWNER.get())

    def __setitem__(self, loop, value):
        super().__setitem__(OWNER.get(), value)


@contextmanager
def _replace_machine(loop, seed):
    class NewSocket(Socket):
        def __init__(self, *kind, **named):
            super().__init__(loop.network)

    state, entropy = random.getstate(), random.Random(f"{seed}/entropy")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "socket", NewSocket)
        patch.setattr(time, "time", lambda: WALL_START + loop.time())
        patch.setattr(SystemClock, "monotonic", staticmethod(loop.time))
        patch.setattr(aiohttp.connector, "monotonic", loop.time)
        patch.setattr(os, "urandom", entropy.randbytes)
        patch.setattr(random, "_urandom", entropy.randbytes)  # the source of the module secrets
        patch.setattr(checkpoint, "_schedulers", _ForEachProcess())
        random.seed(seed)
        gc.disable()  # finalizers would run at moments that depend on what the process did before
        try:
            yield
        finally:
            gc.enable()
            random.setstate(state)


def simulated_machine(seed):
    """Return an ``asyncio.Runner`` whose program depends only on ``seed``."""
    return asyncio.Runner(loop_factory=lambda: NetworkLoop(seed))
