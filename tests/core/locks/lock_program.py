"""One program in four forms: ``lock_program.py WAY hold|watch URL TTL [OWN_URL]``.

A holder logs ``begins``, works until it is stopped or loses its lock, logs ``cleans``, and logs ``ends`` once the file
``finish`` exists. SIGTERM closes its client or node while the work runs in another task or thread.
"""

import asyncio
import os
import signal
import sys
import threading
import time

from raftkit_core import open_raft
from raftkit_core.errors import LockLost
from raftkit_http import Client, SyncClient

way, job, url, ttl, *own = sys.argv[1:]


def opened():
    if "Raft" in way:
        return open_raft("own", storage="memory:", snapshots="memory:", network=own[0], lock_ttl=float(ttl))
    return (Client if way == "Client" else SyncClient)([url], lock_ttl=float(ttl))


def exists(name):
    return os.path.exists(name)


async def appears(name):
    while not exists(name):  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def work(client):
    await appears("go")
    if job == "watch":
        keys, changes = await client.list_and_watch("cfg/")
        print(*(item.key for item in keys))
        async for change in changes:
            print(change.key)
    lock = client.lock("job")
    await lock.acquire()
    await lock.release()
    try:
        async with lock:
            print("begins")
            try:
                await asyncio.Event().wait()
            finally:
                print("cleans")
                await appears("finish")
                print("ends")
    except LockLost as error:
        print(error)


def work_in_thread(client):
    asyncio.run(appears("go"))
    if job == "watch":
        keys, changes = client.list_and_watch("cfg/")
        print(*(item.key for item in keys))
        for change in changes:
            print(change.key)
    lost = threading.Event()
    lock = client.lock("job", on_lost=lost.set)
    lock.acquire()
    lock.release()
    try:
        with lock:
            print("begins")
            lost.wait()
            print("cleans")
            asyncio.run(appears("finish"))
            print("ends")
    except LockLost as error:
        print(error)


async def main():
    if way == "Client":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with opened() as client:
        print("open")
        await asyncio.wait([asyncio.create_task(work(client))])


if way.startswith("Sync"):
    if way == "SyncClient":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with opened() as client:
        print("open")
        threading.Thread(target=work_in_thread, args=(client,)).start()
        time.sleep(600)
else:
    asyncio.run(main())
