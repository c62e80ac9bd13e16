"""Counts under a lock for ever: ``lock_worker.py KIND NAME PORT URL…``.

One counter is behind a fence at ``PORT``; the other is the key ``NAME``, written by ``held.write``. ``KIND`` is
``async``, ``sync``, or ``shell`` for a command of ``raftkit lock``. No worker checks whether it still has the lock.
"""

import asyncio
import os
import socket
import sys
import time
from pathlib import Path

from raftkit_core.errors import RaftError
from raftkit_core.types.kv import KeyValue, Put
from raftkit_http import Client, SyncClient

WORK_SECONDS = 0.1
KIND, NAME, PORT, *URLS = sys.argv[1:]
PID = int(Path(f"/proc/{os.getppid()}/stat").read_text().split()[3]) if KIND == "shell" else os.getpid()
"""The process that holds the lock. The parent of a command is the supervisor, whose parent is ``raftkit lock``."""


def ask(verb: str, token: int, value: int = 0) -> int:
    with socket.create_connection(("127.0.0.1", int(PORT))) as connection:
        connection.sendall(f"{NAME} {verb} {PID} {token} {value}\n".encode())
        return int(connection.recv(100))


def count(token: int) -> None:
    seen = ask("read", token)
    time.sleep(WORK_SECONDS)
    ask("write", token, seen + 1)


def following(found: KeyValue | None) -> int:
    return 1 if found is None else int(found.value) + 1


async def with_a_loop() -> None:
    async with Client(URLS) as client:
        while True:
            try:
                async with client.lock(NAME) as held:
                    value = following(await client.kv_get(NAME))
                    count(held.token)
                    await held.write(Put(NAME, b"%d" % value))
                    ask("stored", held.token, value)
            except RaftError:
                await asyncio.sleep(WORK_SECONDS)


def without_a_loop() -> None:
    client = SyncClient(URLS)
    while True:
        try:
            with client.lock(NAME) as held:
                value = following(client.kv_get(NAME))
                count(held.token)
                held.write(Put(NAME, b"%d" % value))
                ask("stored", held.token, value)
        except RaftError:
            time.sleep(WORK_SECONDS)


if KIND == "async":
    asyncio.run(with_a_loop())
elif KIND == "sync":
    without_a_loop()
else:
    while True:
        count(int(os.environ["RAFTKIT_FENCING_TOKEN"]))
