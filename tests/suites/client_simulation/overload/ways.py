"""The ways in which callers reach a cluster. A call returns if it has succeeded, and otherwise raises."""

import itertools
from base64 import b64encode

import aiohttp

from raftkit_core.errors import OutcomeUnknown, Overloaded
from raftkit_core.types.keys import KeyRange, Range
from raftkit_http import Client
from suites.client_simulation.overload.bottlenecks import Archive, Report

CLIENTS = 4


class Embedded:
    """Calls on the leader itself."""

    def __init__(self, cluster):
        self.cluster = cluster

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
        await self.caller().kv_put(key, value)

    async def store(self, key, value):
        await Archive(self.caller()).store(key, value)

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
            [await stack.enter_async_context(self.host.raft.open_session()) for _ in range(CLIENTS)]
        )

    def caller(self):
        return next(self._sessions)


class Clients(Embedded):
    process = "callers"

    def client(self):
        return Client([host.url for host in self.cluster.members])

    async def open(self, stack):
        self._clients = itertools.cycle([await stack.enter_async_context(self.client()) for _ in range(CLIENTS)])

    def caller(self):
        return next(self._clients)


class RetryingClients(Clients):
    def client(self):
        return Client([host.url for host in self.cluster.members], retry_writes=True)


class ImpatientClients(Clients):
    def client(self):
        return Client([host.url for host in self.cluster.members], retry_writes=True, timeout=2)


class ClientsOfAFollower(Clients):
    def client(self):
        return Client([self.cluster.members[2].url], discover=False, retry_writes=True)


class PlainHttp(Embedded):
    process = "callers"

    async def open(self, stack):
        self._session = await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))

    async def request(self, method, path, **options):
        async with self._session.request(method, self.cluster.members[0].url + path, **options) as response:
            document = await response.json()
        if response.status != 200:
            raise (Overloaded if self.is_refusal(document) else OutcomeUnknown)(str(document))

    def is_refusal(self, document):
        return document["error"]["code"] == "OVERLOADED"

    async def put(self, key, value):
        await self.request("PUT", f"/v1/kv/{key}", data=value)

    async def report(self, key, value):
        await self.request("POST", "/v1/read", json={"query": {"name": key}})


class Gateway(PlainHttp):
    def is_refusal(self, document):
        return document["message"].startswith("too many requests")

    async def put(self, key, value):
        await self.request("POST", "/v3/kv/put", json={"key": _text(key.encode()), "value": _text(value)})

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
