"""Locks in programs with threads, child processes, signals and terminals."""

import asyncio
import contextvars
import os
import signal
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, suppress

import pytest

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.errors import LockHeld, QuorumNotEnough, WaitTimeout
from raftkit_core.kv.watch import KvWatch
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Put
from raftkit_http import Client

if sys.platform != "win32":
    import pty

process = pytest.mark.process
OPEN = {
    "SyncClient": "SyncClient([URL.replace('127.0.0.1', 'localhost')])",
    "SyncRaft": "open_raft('n1', storage='segments:log', network='memory:own',"
    " initial_cluster={'n1': Node('memory:own/n1')}).result()",
    "SyncRaft on SQLite": "open_raft('n1', storage='sqlite:n1.db', state_machine='sqlite-kv', network='memory:own',"
    " initial_cluster={'n1': Node('memory:own/n1')}).result()",
}
HEAD = """
import logging, multiprocessing, os, sys, threading, time
from raftkit_core import Node, open_raft
from raftkit_core.types.kv import Put
from raftkit_http import SyncClient
logging.disable(logging.WARNING)  # a slow machine causes warnings
"""


@pytest.fixture
def url():
    return free_urls(1)[0]


@pytest.fixture
def raft(url):
    with open_raft("n1", storage="memory:", snapshots="memory:", network=url) as raft:
        raft.initialize({"n1": Node(url)})
        yield raft


@pytest.fixture
def start(raft, tmp_path):
    with ExitStack() as stack:

        def start(*words, **options):
            options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, **options}
            started = stack.enter_context(
                subprocess.Popen([sys.executable, *words], cwd=tmp_path, text=True, **options)
            )
            stack.callback(started.kill)
            return started

        yield start


@pytest.fixture
def python(start, url, tmp_path):
    def python(way, text):
        (tmp_path / "program.py").write_text(f"{HEAD}URL = {url!r}\nclient = {OPEN[way]}\n{textwrap.dedent(text)}")
        return start("-u", "-W", "ignore::DeprecationWarning", "program.py")

    return python


@pytest.fixture
def locked(start, url):
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup, the commands would inherit an ignored signal
    yield lambda script, *flags, **options: start(
        "-m", "raftkit_cli", "-e", url, "lock", "job", *flags, "--", "bash", "-c", script, **options
    )
    signal.signal(signal.SIGHUP, before)


def test_a_thread_gets_lock_held_only_if_it_holds_the_lock_in_the_same_context(raft):
    lock, first = raft.lock("job"), contextvars.copy_context()
    first.run(lock.acquire)
    with pytest.raises(WaitTimeout):
        contextvars.copy_context().run(lock.acquire, timeout=0.01)
    with pytest.raises(LockHeld):
        first.run(raft.lock("job").acquire)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(first.run, lock.acquire, False).result() is None
        assert pool.submit(lock.release).result()
    assert first.run(lock.acquire, False)


@pytest.mark.slow
def test_threads_share_a_lock_object_as_a_decorator(raft):
    @raft.lock("job")
    def token(_):
        return raft.list_places().lines[0].holders[0].token

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(token, range(20)))) == 20
    assert raft.list_places().names == 0


@process
@pytest.mark.parametrize("way", OPEN)
def test_a_worker_thread_keeps_its_lock_after_the_main_thread_has_ended(python, raft, way):
    program = python(
        way,
        """
        inside = threading.Event()
        late = SyncClient([URL.replace("127.0.0.1", "localhost")]).__enter__()
        def work():
            with client.lock("job") as held:
                inside.set()
                threading.main_thread().join()
                held.write(Put("k", b"v"))
                # Both need a thread pool: for a view of SQLite, and to resolve a name.
                client.status(digest=True)
                late.status()
            print("done")
        threading.Thread(target=work).start()
        inside.wait()
    """,
    )
    assert program.communicate()[0] == "done\n"
    assert raft.list_sessions().total == 0


@process
@pytest.mark.parametrize("way", OPEN)
def test_a_forked_child_leaves_the_blocks_of_its_parent_quietly(python, way):
    program = python(
        way,
        """
        with client.lock("job"), client.register("web", b""), client.open_session():
            if os.fork() == 0:
                sys.exit(0)
            print(os.wait()[1], client.list_places().held)
    """,
    )
    assert program.communicate()[0] == "0 2\n"


@process
@pytest.mark.parametrize("way", OPEN)
def test_an_atexit_handler_releases_a_lock(python, way):
    program = python(
        way,
        """
        import atexit
        lock = client.lock("job")
        atexit.register(lambda: print(lock.release(), client.list_places().held))
        lock.acquire()
    """,
    )
    assert program.communicate()[0] == "True 0\n"


@process
def test_a_forked_worker_closes_its_session_when_it_ends(python):
    program = python(
        "SyncClient",
        """
        child = multiprocessing.get_context("fork").Process(target=client.lock("job")(print), args=("works",))
        child.start()
        child.join()
        print(client.list_sessions().total)
    """,
    )
    assert program.communicate()[0] == "works\n0\n"


@process
def test_a_spawned_process_gets_a_client_without_its_locks(python):
    program = python(
        "SyncClient",
        """
        def work(client):
            with client.lock("other"):
                print(client.lock("job").acquire(False), [each.ttl_ms for each in client.list_sessions().sessions])
        if __name__ == "__main__":
            with SyncClient([URL], lock_ttl=40) as client, client.lock("job"):
                child = multiprocessing.get_context("spawn").Process(target=work, args=(client,))
                child.start()
                child.join()
    """,
    )
    assert program.communicate()[0] == "None [40000, 40000]\n"


@process
@pytest.mark.parametrize("main", ["time.sleep(600)", "pass"])
def test_sigterm_ends_a_program_whose_thread_goes_on_and_does_not_release_its_lock(python, raft, main):
    program = python(
        "SyncRaft",
        f"""
        import raftkit_core.locks.client
        raftkit_core.locks.client.HOLDERS_END_SECONDS = 0.2
        def work():
            with SyncClient([URL], lock_ttl=300).lock("job"), client.lock("job"):
                print("begins")
                time.sleep(600)
        threading.Thread(target=work).start()
        {main}
    """,
    )
    assert program.stdout.readline() == "begins\n"
    program.terminate()
    assert program.wait(60) == -signal.SIGTERM
    assert raft.list_places().held == 1


@process
def test_a_command_run_under_a_lock_inherits_file_descriptors_and_receives_signals(locked):
    reading, writing = os.pipe()
    os.write(writing, b"passed\n")
    os.close(writing)
    traps = "for s in HUP USR1 USR2; do trap \"echo $s\" $s; done; trap 'exit 7' INT"
    command = locked(f"{traps}; cat <&{reading}; while :; do sleep 0.05; done", pass_fds=[reading])
    os.close(reading)
    assert command.stdout.readline() == "passed\n"
    for name in ("HUP", "USR1", "USR2"):
        command.send_signal(signal.Signals[f"SIG{name}"])
        assert command.stdout.readline() == f"{name}\n"
    command.send_signal(signal.SIGINT)
    assert command.wait(60) == 7


@process
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("number", [each for each in signal.Signals if each.name in ("SIGTERM", "SIGKILL", "SIGSTOP")])
def test_a_daemon_child_of_the_command_is_stopped_before_the_lock_is_released(locked, raft, number):
    command = locked("setsid sleep 100 & echo $!", "--ttl", "3s")
    daemon = int(command.stdout.readline())
    assert "waiting for processes that it started" in command.stdout.readline()
    assert raft.list_places().held == 1
    command.send_signal(number)
    with raft.lock("job", wait=60):
        assert not os.path.exists(f"/proc/{daemon}")


@process
def test_leave_children_releases_when_the_command_exits(locked, raft):
    command = locked("cat <&0 &", "--leave-children")
    assert (command.wait(60), raft.list_places().held) == (0, 0)
    assert command.communicate("still runs")[0] == "still runs"


@process
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_command_uses_the_terminal_and_gets_one_interrupt(locked):
    master, slave = pty.openpty()
    script = "trap 'echo INT' INT; read word </dev/tty; echo $word; sleep 1; sleep 0.5; echo done"
    command = locked(script, start_new_session=True, preexec_fn=lambda: os.open(os.ttyname(slave), os.O_RDWR))
    os.write(master, b"typed\n")
    assert command.stdout.readline() == "typed\n"
    os.write(master, b"\x03")
    assert command.communicate()[0] == "INT\ndone\n"
    os.close(master)
    os.close(slave)


@process
def test_sigint_ends_both_the_command_and_raftkit_and_releases_the_lock(locked, raft):
    command = locked("echo begins; exec sleep 100")
    assert command.stdout.readline() == "begins\n"
    command.send_signal(signal.SIGINT)
    assert (command.wait(60), raft.list_places().held) == (-signal.SIGINT, 0)


@process
@pytest.mark.parametrize("name", ["SIGHUP", "SIGUSR1", "SIGINT", "SIGTERM"])
def test_a_waiter_that_a_signal_ends_leaves_the_queue(locked, raft, name):
    with raft.lock("job"):
        command, number = locked("true", "--ttl", "300s"), signal.Signals[name]
        while not raft.list_places().waiting:
            time.sleep(0.02)
        command.send_signal(number)
        assert command.wait(60) == (128 + number if name == "SIGTERM" else -number)
        assert (raft.list_places().waiting, raft.list_sessions().total) == (0, 1)


@process
@pytest.mark.parametrize("state", ["closed", "full"])
def test_descendants_finish_even_if_standard_error_is_unusable(locked, state):
    reading, writing = os.pipe()
    with open(reading, "rb") as reader, open(writing, "wb") as writer:
        if state == "closed":
            reader.close()
        else:
            os.set_blocking(writing, False)
            with suppress(BlockingIOError):
                while os.write(writing, b"."):
                    pass
            os.set_blocking(writing, True)
        command = locked("(sleep 5; echo finished) & exit 7", "--ttl", "3s", stderr=writer)
        assert command.stdout.readline() == "finished\n"
    assert command.wait(60) == 7


@process
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("variables", [{}, {"LC_CTYPE": "C"}, {"LC_CTYPE": "C.UTF-8"}])
def test_a_command_gets_the_locale_of_its_caller(locked, variables):
    command = locked("echo $LC_CTYPE", env={"PATH": os.environ["PATH"], **variables})
    assert command.communicate()[0].strip() == variables.get("LC_CTYPE", "")


@process
def test_a_nested_lock_command_is_refused_only_if_it_asks_for_the_same_lock(locked, url, tmp_path):
    (tmp_path / "plain").write_text("echo without a first line")
    (tmp_path / "plain").chmod(0o700)
    inner = f"{sys.executable} -m raftkit_cli -e {url} lock"
    output = locked(f"{inner} other -- ./plain; {inner} job -- true").communicate()[0]
    assert all(text in output for text in ("without a first line", "LOCK_HELD"))


@process
@pytest.mark.parametrize("way", OPEN)
def test_a_daemon_thread_that_watches_ends_quietly(python, way):
    program = python(
        way,
        """
        client.write(Put("k", b""))
        changes = client.watch(from_revision=1)
        next(changes)
        threading.Thread(target=list, args=(changes,), daemon=True).start()
        time.sleep(0.1)
    """,
    )
    assert program.communicate()[0] == ""


def test_a_blocking_watch_that_has_raised_continues_where_it_was(raft, monkeypatch):
    async def cut_off(_):
        raise QuorumNotEnough("no leader")

    raft.write(Put("a", b""))
    changes = raft.watch(from_revision=1)
    assert next(changes).key == "a"
    with monkeypatch.context() as patch:
        patch.setattr(KvWatch, "take", cut_off)
        with pytest.raises(QuorumNotEnough):
            next(changes)
    raft.write(Put("b", b""))
    assert next(changes).key == "b"


def test_release_does_not_release_the_lock_of_a_with_block(raft):
    lock = raft.lock("job")
    with lock as held, ThreadPoolExecutor(1) as pool:
        assert not pool.submit(lock.release).result()
        assert held.is_valid


@pytest.mark.slow
async def test_watches_go_on_after_a_timeout(raft, url):
    async with (
        Client([url], timeout=30) as client,
        aclosing((await client.list_and_watch())[1]) as changes,
        aclosing(client.watch_members("web")) as lists,
    ):
        assert await anext(lists) == []
        for watch in changes, lists:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(watch), 0.05)
        async with client.register("web", b"me"):
            await client.kv_put("k", b"v")
            assert ((await anext(changes)).key, len(await anext(lists))) == ("k", 1)


class Tally(Replicated, run_on="leader"):
    total: int

    @command
    def add(self) -> None:
        self.total += 1

    @query
    def count(self) -> int:
        return self.total


@pytest.mark.virtual_time
async def test_the_watch_of_a_replicated_class_goes_on_after_a_timeout():
    async with memory_cluster(1, machine=Tally) as cluster:
        tally = Tally(await cluster.leader())
        counts = aiter(tally.count().watch())
        assert await anext(counts) == 0
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(counts), 5)
        await tally.add()
        assert await anext(counts) == 1


@process
@pytest.mark.parametrize("way", OPEN)
def test_a_blocking_watch_goes_on_after_an_interrupt(python, way):
    program = python(
        way,
        """
        import signal
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        client.write(Put("a", b""))
        changes = client.watch(from_revision=1)
        next(changes)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            next(changes)
        except KeyboardInterrupt:
            client.write(Put("b", b""))
        print(next(changes).key)
    """,
    )
    assert program.communicate()[0] == "b\n"
