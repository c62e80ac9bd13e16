"""Three ``kv`` machines without Raft: what typed commands and results cost.

Commands are checked and encoded, go to the followers as bytes, are decoded there, and are applied by ``kv`` on all
three nodes. The caller gets the same response as from a node.
"""

from __future__ import annotations

import asyncio
from itertools import count, repeat
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import msgspec

from raftkit_core.state_machine.interface import AppliedEntries
from raftkit_core.state_machine.kv import KvStateMachine
from raftkit_core.types.entry import NORMAL, Entries, encode_body, envelope_head, plain_decoder
from raftkit_core.types.kv import KV_MACHINE, Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.types.vote import LeaderId

LEADER = LeaderId(1, "n1")
HEAD = envelope_head(KV_MACHINE)
_decode_envelope = plain_decoder(KV_MACHINE)


class BareKv:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._leader, *self._followers = (KvStateMachine() for _ in range(3))
        self._logs: list[Entries] = []
        self._next_index = 1
        self._gathered: list[tuple[bytes, Any, asyncio.Future[ClientWriteResponse]]] = []

    async def client_write(self, command: Put) -> ClientWriteResponse:
        body, decoded = self._leader.codec.encode_checked(command)
        future: asyncio.Future[ClientWriteResponse] = asyncio.Future(loop=self._loop)
        if not self._gathered:
            self._loop.call_soon(self._replicate)
        self._gathered.append((HEAD + encode_body(body), decoded, future))
        return await future

    def _replicate(self) -> None:
        payloads, commands, futures = zip(*self._gathered, strict=True)
        self._gathered = []
        frame = msgspec.msgpack.encode(payloads)
        for machine in self._followers:
            received = msgspec.msgpack.decode(frame)
            bodies = list(map(attrgetter("body"), map(_decode_envelope, received)))
            self._apply(machine, received, machine.codec.decode_commands(bodies))
        results = self._apply(self._leader, payloads, list(commands))
        responses = map(ClientWriteResponse, map(LogId, repeat(LEADER), count(self._next_index)), results)
        for future, response in zip(futures, responses, strict=True):
            future.set_result(response)
        self._next_index += len(futures)

    def _apply(self, machine: KvStateMachine, payloads: Any, commands: list[Any]) -> Any:
        entries = Entries(LogId(LEADER, self._next_index), 0, NORMAL, payloads)
        self._logs.append(entries)
        return machine.apply(SimpleNamespace(entries=AppliedEntries(entries, commands)))
