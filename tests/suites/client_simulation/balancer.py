"""A load balancer with a single address. It translates addresses, as a Service of Kubernetes does."""

import asyncio
from random import Random

CHECK_SECONDS = 1
"""For up to this long, new connections still go to a node that has stopped."""
IDLE_SECONDS = 6
"""The balancer forgets a connection without packets after this time. Clients keep theirs for longer."""


class Balancer:
    def __init__(self, cluster, seed):
        self._cluster = cluster
        self._loop = cluster.loop
        self._network = cluster.loop.network
        self._random = Random(f"{seed}/balancer")
        self._ready = cluster.members
        self._last = {}
        self.address = self._network.ip_of("balancer"), 7401
        self.url = "http://{}:{}".format(*self.address)
        self.forgotten = 0
        self._network.balancer = self

    async def check_nodes(self):
        while True:
            members = self._cluster.members
            self._ready = [host for host in members if host.raft and not self._loop.is_frozen(host.process)] or members
            await asyncio.sleep(CHECK_SECONDS)

    def choose(self, client):
        """Return the address of a node for the next connection of the host ``client``. The nodes take turns."""
        turn = self._last[client] = self._last.get(client, self._random.randrange(3)) + 1
        return self._network.ip_of(self._ready[turn % len(self._ready)].name), self.address[1]

    def pass_packet(self, connection):
        """Note a packet to or from the client's socket ``connection``. If that was forgotten, drop or reset it."""
        now = self._loop.time()
        if now - connection.balanced_at < IDLE_SECONDS:
            connection.balanced_at = now
            return
        self.forgotten += 1
        connection.balanced_at = None
        connection.drop() if self._random.random() < 0.7 else connection.reset()
