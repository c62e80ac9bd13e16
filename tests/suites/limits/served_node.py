"""A node in this process, with the native API and the etcd gateway. It must release every byte that it counts."""

from contextlib import asynccontextmanager

from raftkit_core import Config, open_raft
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_http.api.middleware import ClientApi
from raftkit_http.etcd.routes import etcd_routes
from raftkit_http.protocol.settings import Address
from raftkit_http.routes.table import attach_groups
from raftkit_http.server.app import HttpServer


@asynccontextmanager
async def served(machine="kv", **settings):
    quick = {"heartbeat_interval_ms": 10, "leader_lease_ms": 40, "election_timeout_min_ms": 40}
    config = Config(**quick, election_timeout_max_ms=60, **settings)
    async with open_raft("n1", storage="memory:", network="memory:", state_machine=machine, config=config) as raft:
        await raft.initialize(["n1"])
        await raft.read(lambda _: None, timeout=60)
        server = HttpServer(Address("127.0.0.1", 0))
        api = ClientApi(raft)
        attach_groups(server, etcd_routes()).add(DEFAULT_GROUP, api)
        await server.start()
        try:
            yield raft, server.url, api
        finally:
            await server.close()
        budgets = (api.received, api.looking_up, api.reading, api.returning, api.unsent, api.watching)
        assert not any(each.used_bytes for each in budgets)
