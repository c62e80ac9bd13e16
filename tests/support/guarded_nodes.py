"""Real nodes in this process that ask for tokens: one for each role, and the restricted ``mine`` and ``theirs``."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, get_args

import msgspec
from direct_connections import direct_connection
from served_gateway import Gateway, gateway_of, single_node

from raftkit_core import Raft, Replicated, command, query
from raftkit_core.admin.tokens import Role, new_token
from raftkit_core.types.security import Security
from raftkit_http import Client
from raftkit_http.server.access import Access

ROLES = get_args(Role)


class TheirsRecord(msgspec.Struct):
    theirs_field: int = 0


class MineRecord(msgspec.Struct):
    count: int


class Counters(Replicated, run_on="leader"):
    name = "counters/1"
    count: int = 0

    @command
    def mine_add(self) -> None:
        self.count += 1

    @query
    def mine_get(self) -> list[MineRecord]:
        return [MineRecord(self.count)]

    @command
    def theirs_add(self) -> None:
        self.count += 100

    @query
    def theirs_get(self) -> TheirsRecord:
        return TheirsRecord()


class Tokens(dict):
    """The secrets of a new tokens file, by name."""

    def __init__(self, folder: Path, prefixes: tuple[str, ...] = ("mine",)) -> None:
        self.path = path = folder / "tokens"
        self.update({role: new_token(path, role, role) for role in ROLES})
        self["mine"] = new_token(path, "mine", "write", prefixes=prefixes)
        self["theirs"] = new_token(path, "theirs", "write", prefixes=["theirs"])
        self["reader"] = new_token(path, "reader", "read", prefixes=prefixes)


class Reply(NamedTuple):
    status: int
    text: str

    @property
    def data(self) -> Any:
        assert self.status == 200, self.text
        return json.loads(self.text)["data"]


class Guarded:
    def __init__(self, served: Gateway, tokens: Tokens, access: Access) -> None:
        self.raft, self.url, self.http = served.raft, served.url, served.http
        self.tokens = tokens
        self.access = access

    def headers(self, who: str | None) -> dict[str, str]:
        return {} if who is None else {"Authorization": f"Bearer {self.tokens[who]}"}

    def client(self, who: str) -> Client:
        return Client([self.url], token=self.tokens[who], discover=False, timeout=30)

    async def ask(self, who: str | None, method: str, path: str, body: Any = None, **headers: str) -> Reply:
        """Send JSON, or a struct as an encoded command. The body of a stream is not read."""
        options = {"json": body}
        if isinstance(body, msgspec.Struct):
            options, headers["Content-Type"] = {"data": msgspec.msgpack.encode(body)}, "application/msgpack"
        async with self.http.request(method, self.url + path, headers=self.headers(who) | headers, **options) as got:
            is_stream = got.status == 200 and ("/watch" in path or path.endswith(("/snapshot", "/export", "/changes")))
            return Reply(got.status, "" if is_stream else await got.text())

    async def frame(self, who: str | None, op: str, body: Any, *, is_direct: bool = True) -> Reply:
        """Send one frame on a new connection. The status is 403 if anything in it was denied, or 400 if it failed."""
        if (opening := await self.ask(who, "GET", "/v1/ws")).status in (401, 403):
            return opening
        request = msgspec.msgpack.encode([1, op, body])
        if is_direct:
            async with direct_connection(self.url, self.headers(who)) as connection:
                await connection.send(request)
                response = await connection.receive()
        else:
            async with self.http.ws_connect(self.url + "/v1/ws", headers=self.headers(who)) as socket:
                await socket.send_bytes(request)
                response = await socket.receive_bytes()
        _, is_ok, data = msgspec.msgpack.decode(response)
        is_ok = is_ok and (op not in ("writes", "reads") or all(each[0] for each in data if type(each) is list))
        return Reply(200 if is_ok else 403 if "ACCESS_DENIED" in str(data) else 400, str(data))


@asynccontextmanager
async def guarding(raft: Raft, tokens: Tokens) -> AsyncIterator[Guarded]:
    access = Access(Security(tokens=tokens.path))
    async with gateway_of(raft, access=access) as served:
        yield Guarded(served, tokens, access)


@asynccontextmanager
async def guarded_node(tokens: Tokens, **options: Any) -> AsyncIterator[Guarded]:
    async with single_node(**options) as raft, guarding(raft, tokens) as node:
        yield node
