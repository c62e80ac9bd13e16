"""Programs that use a cluster, many in one process: each writes, lists, watches, stops reading or vanishes at random.

    python many_clients.py URL,URL,URL FIRST COUNT SECONDS PAUSE_SECONDS

Prints one JSON document: how many calls had which outcome.
"""

import asyncio
import json
import os
import random
import sys
from collections import Counter
from contextlib import aclosing, suppress
from typing import Any

from raftkit_core.errors import RaftError
from raftkit_http import Client

CALLS = 20
"""The average number of calls of a program; another one follows it."""
END_SECONDS = 30.0
"""The time that programs have to end after they were cancelled."""
KEYS = 10_000
VALUE = b"v" * 100
LIST = json.dumps({"list": {"limit": 1000}})
OUTCOMES = {"unknown": "unknown", "not_applied": "refused", "applied": "done"}


class Program:
    def __init__(self, number: int, urls: list[str], outcomes: Counter[str], pause: float) -> None:
        self.pause = pause
        """The average number of seconds between two calls."""
        self.chance = random.Random(number)
        self.urls = urls
        self.outcomes = outcomes

    async def run(self) -> None:
        actions = [self.write, self.write_once, self.list, self.watch, self.stop_reading, self.vanish]
        task = asyncio.current_task()
        assert task is not None
        await asyncio.sleep(self.chance.uniform(0, self.pause))
        while True:
            async with Client(self.urls) as client:
                while self.chance.random() > 1 / CALLS:
                    [action] = self.chance.choices(actions, weights=[50, 10, 20, 10, 5, 5])
                    try:
                        await action(client)
                        outcome = "done"
                    except RaftError as error:
                        outcome = f"{OUTCOMES[error.outcome]} {error.code}"
                    except OSError as error:
                        outcome = f"refused {type(error).__name__}"
                    assert not task.cancelling(), f"{action.__name__} has swallowed a cancellation: {outcome}"
                    self.outcomes[f"{action.__name__}: {outcome}"] += 1
                    await asyncio.sleep(self.chance.uniform(0, 2 * self.pause))

    @property
    def key(self) -> str:
        return f"key{self.chance.randrange(KEYS):05d}"

    async def write(self, client: Client) -> None:
        await client.kv_put(self.key, VALUE)

    async def write_once(self, client: Client) -> None:
        async with client.open_session() as session:
            for _ in range(5):
                await session.kv_put(self.key, VALUE)

    async def list(self, client: Client) -> None:
        await client.kv_list(self.key[:6])  # up to 100 keys

    async def watch(self, client: Client) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self.chance.uniform(0, 2 * self.pause)), aclosing(client.watch()) as changes:
                async for _ in changes:
                    pass

    async def stop_reading(self, client: Client) -> None:
        """Ask for 4 MB, take the first bytes only, and break off later."""
        reader, writer = await self._connect()
        head = "POST /v1/read HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length"
        writer.write(20 * f"{head}: {len(LIST)}\r\n\r\n{LIST}".encode())
        await reader.read(1000)
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        await asyncio.sleep(self.chance.uniform(0, 2 * self.pause))
        writer.transport.abort()

    async def vanish(self, client: Client) -> None:
        """Break off in the middle of a write."""
        _, writer = await self._connect()
        writer.write(b"PUT /v1/kv/half HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\nv")
        await asyncio.sleep(self.chance.random())
        writer.transport.abort()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, _, port = self.chance.choice(self.urls).removeprefix("http://").partition(":")
        return await asyncio.open_connection(host, int(port))


def give_up() -> None:
    """Say where the tasks wait that have not ended, and exit."""
    for task in asyncio.all_tasks():
        print(f"{task.get_name()} has not ended:", file=sys.stderr)
        waiting: Any = task.get_coro()
        while frame := getattr(waiting, "cr_frame", None):
            print(f"  {frame.f_code.co_filename}:{frame.f_lineno}", file=sys.stderr)
            waiting = waiting.cr_await
    os._exit(1)


async def main(urls: str, first: str, count: str, seconds: str, pause: str) -> None:
    outcomes: Counter[str] = Counter()
    asyncio.get_running_loop().call_later(float(seconds) + END_SECONDS, give_up)
    with suppress(TimeoutError):
        async with asyncio.timeout(float(seconds)), asyncio.TaskGroup() as programs:
            for number in range(int(first), int(first) + int(count)):
                programs.create_task(Program(number, urls.split(","), outcomes, float(pause)).run())
    print(json.dumps(outcomes))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
