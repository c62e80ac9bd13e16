"""The ways in which callers reach a cluster. A call returns if it has succeeded, and otherwise raises."""

import asyncio
import itertools
from base64 import b64encode
from contextlib import nullcontext

import aiohttp

from raftkit_core.errors import OutcomeUnknown, Overloaded
from raftkit_core.types.keys import KeyRange, Range
from raftkit_http import Client
from suites.client_simulation.overload.bottlenecks import Archive, Report

CLIENTS = 4


class Embedded:
    """Calls on the leader itself."""

    def __init__(self, cluster, timeout=None, *, callers=CLIENTS, site="callers"):
        """``callers`` is the number of clients or sessions, and ``site`` the host of remote ones."""
        self.cluster = cluster
        self.timeout = timeout
        self._options = {"timeout": timeout} if timeout else {}
        self._callers = callers
        self.site = site

    async def open(self, stack):
        pass

    @property
    def host(self):
        return self.cluster.leader or self.cluster.members[0]

    @property
    def process(self):
        return self.host.process

    def caller(self):
        return self.host.raft

    async def put(self, key, value):
        await self.caller().kv_put(key, value, **self._options)

    async def get(self, key):
        await self.handle().kv_get(key, **self._options)

    def handle(self):
        """What has the calls that a session lacks."""
        return self.host.raft

    def lock(self, name):
        return self.handle().lock(name)

    async def keep_alive(self, lease_id):
        await self.handle().lease_keep_alive(lease_id, **self._options)

    async def store(self, key, value):
        await Archive(self.caller(), **self._options).store(key, value)

    async def range(self, key, value):
        await self.caller().kv_range(Range(KeyRange(b"x", b"y")))

    async def report(self, key, value):
        await self.caller().read(Report(key))


class Follower(Embedded):
    @property
    def host(self):
        return self.cluster.members[2]


class FollowerSession(Follower):
    async def open(self, stack):
        self._sessions = itertools.cycle(
            [await stack.enter_async_context(self.host.raft.open_session()) for _ in range(self._callers)]
        )

    def caller(self):
        return next(self._sessions)


class LeaderSession(FollowerSession):
    host = Embedded.host


class Remote(Embedded):
    @property
    def process(self):
        return self.site


class Clients(Remote):
    def client(self):
        return Client([host.url for host in self.cluster.members])

    async def open(self, stack):
        self._clients = itertools.cycle([await stack.enter_async_context(self.client()) for _ in range(self._callers)])

    def caller(self):
        return next(self._clients)

    handle = caller


class RetryingClients(Clients):
    def client(self):
        return Client([host.url for host in self.cluster.members], retry_writes=True)


class ImpatientClients(Clients):
    def client(self):
        return Client([host.url for host in self.cluster.members], retry_writes=True, timeout=2)


class ClientsOfAFollower(Clients):
    def client(self):
        return Client([self.cluster.members[2].url], discover=False, retry_writes=True)


class PlainHttp(Remote):
    async def open(self, stack):
        self._session = await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))

    async def request(self, method, path, **options):
        if self.timeout and path.startswith("/v1"):
            path += f"?timeout_ms={round(950 * self.timeout)}"
        url = self.cluster.members[0].url + path
        try:
            async with asyncio.timeout(self.timeout), self._session.request(method, url, **options) as response:
                document = await response.json()
        except TimeoutError:
            raise OutcomeUnknown("the caller has given up") from None
        if response.status != 200:
            raise (Overloaded if self.is_refusal(document) else OutcomeUnknown)(str(document))

    def is_refusal(self, document):
        return document["error"]["code"] == "OVERLOADED"

    async def put(self, key, value):
        await self.request("PUT", f"/v1/kv/{key}", data=value)

    async def get(self, key):
        await self.request("GET", f"/v1/kv/{key}")

    def lock(self, name):
        return nullcontext()

    async def keep_alive(self, lease_id):
        await self.request("POST", "/v1/leases/keep-alive", json={"id": lease_id})

    async def report(self, key, value):
        await self.request("POST", "/v1/read", json={"query": {"name": key}})


class Gateway(PlainHttp):
    def is_refusal(self, document):
        return document["message"].startswith("too many requests")

    async def put(self, key, value):
        await self.request("POST", "/v3/kv/put", json={"key": _text(key.encode()), "value": _text(value)})

    async def get(self, key):
        await self.request("POST", "/v3/kv/range", json={"key": _text(key.encode())})

    async def keep_alive(self, lease_id):
        await self.request("POST", "/v3/lease/keepalive", json={"ID": str(lease_id)})

    async def range(self, key, value):
        await self.request("POST", "/v3/kv/range", json={"key": _text(b"x"), "range_end": _text(b"y")})


def _text(data):
    return b64encode(data).decode()


WAYS = {
    "embedded": Embedded,
    "client": Clients,
    "retrying": RetryingClients,
    "impatient": ImpatientClients,
    "follower": Follower,
    "session": FollowerSession,
    "pinned": ClientsOfAFollower,
    "http": PlainHttp,
    "etcd": Gateway,
}
WAYS_WITH_A_TIMEOUT = {name: way for name, way in WAYS.items() if name != "impatient"} | {"own session": LeaderSession}
"""The ways that differ if a test chooses the timeout, and tells callers apart."""
