"""The synchronous client works from any thread."""

import asyncio
import gc
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
from counting import Add
from library_nodes import cluster, counted, encode, proxy

from raftkit_core.errors import ConfigError, OutcomeUnknown, RaftError, Unreachable
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.types.kv import Put
from raftkit_core.util.loop_thread import LoopThread
from raftkit_http import SyncClient

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


async def test_the_sync_client_reads_and_writes_from_any_thread(tmp_path: Path) -> None:
    def program(url: str) -> list[Any]:
        seen: list[Any] = []
        with SyncClient([url]) as client:
            client.kv_put("k", b"1")
            found = client.kv_get("k", consistency="lease")
            seen.append(None if found is None else found.value)
            seen.append([item.key for item in client.kv_list("k")])
            with client.open_session() as session:
                seen.append((session.is_valid, session.seconds_left > 1, session.is_expired))
                writers = [
                    threading.Thread(target=lambda number=number: session.kv_put(f"t{number}", b"v"))
                    for number in range(8)
                ]
                for writer in writers:
                    writer.start()
                for writer in writers:
                    writer.join()
                seen.append(session.kv_cas("k", b"1", b"2").changed)
                seen.append(client.status().role)
                try:
                    session.kv_put("k", b"3", if_revision=0)
                except RaftError as error:
                    seen.append(error.code)
                seen.append(session.kv_delete("k").changed)
            seen.append(len(client.kv_list("t")))
            seen.append(client.write_many([Put("x", b""), Put("y", b"")])[1]["changed"])
        client.close()
        try:
            client.kv_get("k")
        except ConfigError as error:
            seen.append(error.code)
        return seen

    async with cluster(tmp_path, machine="kv") as nodes:
        seen = await asyncio.to_thread(program, nodes.urls["n1"])
    assert seen == [b"1", ["k"], (True, True, False), True, "leader", "PRECONDITION_FAILED", True, 8, True, "CONFIG"]
    assert not [thread for thread in threading.enumerate() if thread.name == "raftkit-client"]


async def test_the_sync_client_watches_until_its_loop_is_left(tmp_path: Path) -> None:
    def program(url: str) -> list[Any]:
        seen: list[Any] = []
        with SyncClient([url]) as client:
            for number in range(3):
                client.kv_put(f"k{number}", b"v")
            for change in client.watch("k", from_revision=1):
                seen.append(change.key)
                if len(seen) == 2:
                    break
            left = client.watch("k", from_revision=1)
            seen.append(next(left).key)
        left.close()
        return seen

    async with cluster(tmp_path, machine="kv") as nodes:
        assert await asyncio.to_thread(program, nodes.urls["n1"]) == ["k0", "k1", "k0"]


async def test_a_sync_client_that_is_closed_by_another_thread_leaves_nobody_waiting(tmp_path: Path) -> None:
    def program(url: str, hold: Any, arrived: Any) -> list[Any]:
        client = SyncClient([url], discover=False).__enter__()
        session = client.open_session()
        session.write(encode(Add(1)))
        client.write(encode(Add(1)))  # opens another connection, in this thread
        hold()
        told: list[Any] = []

        def run(call: Any) -> None:
            try:
                told.append(call())
            except BaseException as error:
                told.append(type(error))

        calls = [lambda: session.write(encode(Add(1))), lambda: client.write(encode(Add(1)))]
        threads = [threading.Thread(target=run, args=(call,), daemon=True) for call in calls]
        for thread in threads:
            thread.start()
        arrived()
        client.close()
        for thread in threads:
            thread.join(60)
        return [*told, any(thread.is_alive() for thread in threads)]

    async with cluster(tmp_path) as nodes, proxy(nodes.urls["n1"]) as before:
        loop = asyncio.get_running_loop()
        told = await asyncio.to_thread(
            program,
            before.url,
            lambda: setattr(before, "hold", before.connections),
            lambda: asyncio.run_coroutine_threadsafe(counted(nodes, 4), loop).result(60),
        )
        assert told == [OutcomeUnknown, OutcomeUnknown, False]


async def test_a_sync_client_may_be_closed_while_another_thread_begins_a_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = LoopThread.call_soon

    def program(url: str) -> list[Any]:
        client = SyncClient([url]).__enter__()
        client.kv_put("k", b"v")
        closing = threading.Thread(target=client.close, daemon=True)
        told: list[Any] = []

        def interrupted(thread: LoopThread, callback: Any) -> Any:
            if threading.current_thread() is not closing and not closing.ident:
                closing.start()
                closing.join(0.1)
            return submit(thread, callback)

        monkeypatch.setattr(LoopThread, "call_soon", interrupted)
        try:
            client.kv_list()  # unlike kv_get, it always needs the event loop
        except RaftError as error:
            told.append(error.code)
        monkeypatch.setattr(LoopThread, "call_soon", submit)
        closing.join(60)
        client.__enter__()  # a closed client can be opened again
        told.append(client.status().role)
        client.close()
        return told

    async with cluster(tmp_path, machine="kv") as nodes:
        told = await asyncio.wait_for(asyncio.to_thread(program, nodes.urls["n1"]), 60)
        assert told[-1] == "leader"


async def test_objects_of_a_closed_sync_client_can_still_be_closed(tmp_path: Path) -> None:
    def program(url: str) -> Any:
        with SyncClient([url]) as client:
            client.kv_put("k", b"v")
            session = client.open_session()
            left = client.watch("k", from_revision=1)
            next(left)
            # The garbage collector may end a watch in any thread, including the client's own thread.
            assert client._connection is not None
            client._connection.thread._loop.call_soon_threadsafe(left.close)
            found = client.kv_get("k")
        session.close()
        return found

    async with cluster(tmp_path, machine="kv") as nodes:
        assert await asyncio.wait_for(asyncio.to_thread(program, nodes.urls["n1"]), 60)


async def test_a_garbage_collected_client_ends_its_thread(tmp_path: Path) -> None:
    def program(url: str) -> list[str]:
        assert SyncClient([url]).kv_put("k", b"v").changed
        session = SyncClient([url]).open_session()  # the session keeps its client alive
        gc.collect()
        assert session.kv_put("k", b"w").changed
        thread = session._thread._thread
        del session
        gc.collect()
        thread.join(60)
        return [thread.name for thread in threading.enumerate() if thread.name == "raftkit-client"]

    async with cluster(tmp_path, machine="kv") as nodes:
        assert await asyncio.to_thread(program, nodes.urls["n1"]) == []


async def test_a_watch_that_no_node_begins_to_answer_ends_with_the_client_s_timeout(monkeypatch) -> None:
    monkeypatch.setattr("raftkit_http.client.watch.WATCH_SILENCE_SECONDS", 86_400)  # only for a node that has answered

    def program(urls: list[str]) -> None:
        with SyncClient(urls, timeout=0.5) as client, pytest.raises(Unreachable, match="no answer in time"):
            next(client.watch("k"))

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    silent = [await asyncio.start_server(say_nothing, "127.0.0.1", 0) for _ in range(2)]
    urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in silent]
    await asyncio.to_thread(program, urls)
    for server in silent:
        server.close()


FORKING = """
import os, sys, warnings
from raftkit_core.errors import RaftError
from raftkit_http import SyncClient

warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python's, for any fork beside a thread
client = SyncClient([sys.argv[1]], timeout=10)  # a global, as in a module that gunicorn --preload imports
client.kv_put("from", b"parent")
session = client.open_session()
session.kv_put("from", b"session")
children = []
for number in range(2):
    children.append(os.fork())
    if children[-1] == 0:
        client.kv_put(f"child-{number}", client.kv_get("from").value)
        try:
            session.kv_put("from", b"child")
        except RaftError as error:
            print(error, flush=True)
        sys.exit(number)
assert [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children] == [0, 1]
session.kv_put("from", b"parent again")
print([client.kv_get(key).value.decode() for key in ("from", "child-0", "child-1")])
"""


@pytest.mark.process
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
async def test_a_global_client_works_in_its_process_and_in_forked_ones(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine="kv") as nodes:
        command = [sys.executable, "-W", "default::ResourceWarning", "-c", FORKING, nodes.urls["n1"]]
        run = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
        sessions = NodeAccess(nodes.rafts["n1"]).session_count
    refused = "the client belongs to the process that this one was forked from\n"
    assert run.stdout == 2 * refused + "['parent again', 'session', 'session']\n"
    assert run.stderr == ""
    assert sessions == 0, "it is closed when the program ends"
