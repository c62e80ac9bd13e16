"""``raftkit`` on an event loop that counts its tasks, timers and callbacks, for :mod:`.bench_counts`.

The Unix socket ``PID.counts`` in the current folder answers each connection with the counts as JSON.
"""

import asyncio
import json
import os
import runpy
import socket
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import uvloop

COUNTED = {
    "create_task": "tasks",  # releases up to 0.1.17, and libraries
    "call_later": "timers",  # uvloop's call_at calls it
    "call_soon": "callbacks",
    "call_soon_threadsafe": "thread hops",
}
counts = Counter(dict.fromkeys(COUNTED.values(), 0))


def counting(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        counts[name] += 1
        return method(*arguments, **keywords)

    return call


class CountedTask(asyncio.Task):
    __init__ = counting(asyncio.Task.__init__, "tasks")


def answer() -> None:
    with socket.create_server(f"{os.getpid()}.counts", family=socket.AF_UNIX) as server:
        while True:
            with server.accept()[0] as connection:
                connection.sendall(json.dumps(counts).encode())


if __name__ == "__main__":
    for method, name in COUNTED.items():
        setattr(uvloop.Loop, method, counting(getattr(uvloop.Loop, method), name))
    asyncio.Task = CountedTask
    threading.Thread(target=answer, daemon=True).start()
    runpy.run_module("raftkit_cli", run_name="__main__")
