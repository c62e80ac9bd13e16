"""Locks in programs that block, cancel, ask for too much, or meet a restored cluster."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from raftkit_core import Node, Raft, load_plugins, open_raft
from raftkit_core.clock import SystemClock
from raftkit_core.errors import BadRequest, LockHeld, LockLost, RaftError, Stopped, TooManyPlaces, WaitTimeout
from raftkit_core.locks.state import MAX_SESSION_LOCK_REQUESTS, Limits
from raftkit_core.offline.seed import inspect, seed_cluster
from raftkit_core.recipes import Lock
from raftkit_core.services.locks.local import LocalLockCalls
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.inside import Inside
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.log_id import index_of

virtual_time = pytest.mark.virtual_time


async def token_of(lock: Lock) -> int:
    async with lock as held:
        return held.token


@virtual_time
async def test_a_write_after_the_block_is_refused() -> None:
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        async with raft.lock("report") as held:
            pass
        with pytest.raises(LockLost, match="nothing was written"):
            await held.write(Put("report", b"late"))
        assert await raft.read(Get("report")) is None


@virtual_time
async def test_a_write_in_flight_is_not_applied_under_the_next_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(3) as cluster:
        async with cluster.raft("n1").lock("report") as held:
            send = held.session._send_write

            async def slowly(*arguments: Any) -> Any:
                await asyncio.sleep(1)
                return await send(*arguments)

            monkeypatch.setattr(held.session, "_send_write", slowly)
            writing = asyncio.create_task(held.write(Put("report", b"first")))
            await asyncio.sleep(0)
        async with cluster.raft("n2").lock("report") as held:
            await held.write(Put("report", b"second"))
        await writing
        assert (await cluster.raft("n2").read(Get("report"))).value == b"second"


@virtual_time
async def test_a_block_that_kept_the_loop_busy_beyond_its_session_raises_and_frees_the_lock() -> None:
    async with memory_cluster(3) as cluster:
        with pytest.raises(LockLost):
            async with cluster.raft("n1").lock("report") as held:
                held.session._valid_until -= 14  # as after time.sleep(14)
        assert await token_of(cluster.raft("n2").lock("report", wait=1)) > held.token


@virtual_time
async def test_gather_over_two_locks_of_which_one_times_out_keeps_neither() -> None:
    async with memory_cluster(3) as cluster:
        one, other = cluster.raft("n1"), cluster.raft("n2")
        async with one.lock("taken"):
            with pytest.raises(WaitTimeout):
                async with AsyncExitStack() as stack:
                    await asyncio.gather(
                        *(stack.enter_async_context(other.lock(name, wait=0.2)) for name in ("free", "taken"))
                    )
        for name in ("free", "taken"):
            assert await token_of(one.lock(name, wait=1))


@pytest.mark.slow
@virtual_time
@pytest.mark.parametrize("kind", ["elect", "register"])
async def test_a_task_cancelled_at_any_step_leaves_no_lock_request(kind: str, canceller) -> None:
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()

        async def work() -> None:
            async with getattr(raft, kind)("web", b"me"):
                pass

        for steps in range(60):
            task = await canceller.end_after(steps, work())
            await asyncio.sleep(0.5)
            assert len(Inside(raft).places) == 0, steps
        assert not task.cancelled(), "the last ones ran to their end"

        async def cancelled_at_the_end() -> None:
            async with getattr(raft, kind)("web", b"me"):
                canceller.cancel(asyncio.current_task())

        await asyncio.wait([canceller.start(cancelled_at_the_end())])
        await asyncio.sleep(0.5)
        assert len(Inside(raft).places) == 0


@virtual_time
async def test_twenty_tasks_without_a_quorum_fail_after_one_timeout() -> None:
    async with memory_cluster(3) as cluster:
        cluster.hub.isolate("n2")
        async with asyncio.timeout(8):
            tasks = [token_of(cluster.raft("n2").lock("report")) for _ in range(20)]
            errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(error, RaftError) for error in errors)


@virtual_time
async def test_a_shutdown_ends_the_opening_of_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalLockCalls, "open_session", lambda self, ttl: asyncio.sleep(3600))
    async with memory_cluster(1) as cluster:
        entering = asyncio.create_task(token_of(cluster.raft("n1").lock("report")))
        await asyncio.sleep(0.1)
        await cluster.stop("n1")
        with pytest.raises(Stopped):
            await asyncio.wait_for(entering, 1)


@virtual_time
async def test_a_client_that_waits_for_one_lock_does_not_accumulate_the_grants_of_other_locks() -> None:
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        async with raft.elect("boss"):
            standby = asyncio.create_task(token_of(raft.elect("boss")))
            await asyncio.gather(*(token_of(raft.lock("report")) for _ in range(50)))
            assert len(raft._place_keeper()._poll._received) < 5
        await standby


@virtual_time
async def test_a_task_cannot_wait_for_its_own_slot_of_a_semaphore() -> None:
    async with memory_cluster(1) as cluster, cluster.raft("n1").semaphore("workers", 2):
        with pytest.raises(LockHeld):
            await token_of(cluster.raft("n1").semaphore("workers", 2))


@virtual_time
async def test_a_nested_reader_is_not_advised_to_queue_behind_a_writer() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        async with raft.semaphore("catalogue", 1000) as held:
            writing = asyncio.create_task(token_of(raft.semaphore("catalogue", 1)))
            await asyncio.sleep(1)
            with pytest.raises(LockHeld) as refused:
                await token_of(raft.semaphore("catalogue", 1000))
            with pytest.raises(WaitTimeout):  # the deadlock of which the guide warns
                await asyncio.create_task(token_of(raft.semaphore("catalogue", 1000, wait=60)))
        assert "release it" in str(refused.value.hint)
        assert "another" not in str(refused.value.hint)
        assert held.token < await writing < await token_of(raft.semaphore("catalogue", 1000))


@pytest.mark.slow
@virtual_time
async def test_each_limit_error_names_the_limit_and_held_locks_stay() -> None:
    async with memory_cluster(1) as cluster, AsyncExitStack() as stack:
        raft = await cluster.leader()
        for refused, said in (
            (lambda: raft.elect("boss", b"v" * 1025), "a value is bytes, 1024 at most"),
            (lambda: raft.register("web", "text"), "a value is bytes"),
            (lambda: raft.semaphore("workers", 0), "a semaphore has a limit of 1 to"),
            (lambda: raft.lock("report", wait=float("nan")), "wait is a number of seconds"),
            (lambda: raft.lock("report", wait=True), "wait is a number of seconds"),
            (lambda: raft.lock("report", wait="60"), "wait is a number of seconds"),
        ):
            with pytest.raises(BadRequest, match=said):
                refused()
        for number in range(MAX_SESSION_LOCK_REQUESTS):
            held = await stack.enter_async_context(raft.lock(str(number)))
        with pytest.raises(TooManyPlaces, match=r"the session \d+ has 1024 places"):
            await token_of(raft.lock("more"))
        Inside(raft).places.limits = Limits(session_requests=2000, places=1024)
        with pytest.raises(TooManyPlaces, match="the cluster has 1024 places"):
            await token_of(raft.lock("more"))
        await asyncio.sleep(20)
        assert held.is_valid


@pytest.mark.slow
@pytest.mark.parametrize("hours", [(1, 2), (-48,)], ids=["twice", "with a clock that is behind"])
@pytest.mark.thorough
async def test_tokens_rise_across_restored_and_rebuilt_clusters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hours: tuple[int, ...]
) -> None:
    # Do not wait for the lock holders of the old cluster.
    monkeypatch.setattr("raftkit_core.services.locks.service.SESSION_SECONDS", 0)
    backup, node = tmp_path / "backup", Node("memory:tokens/n1")
    choices: dict[str, Any] = {"storage": "segments:log", "network": "memory:tokens"}
    began = SystemClock().wall()
    tokens: list[int] = []

    async def use(raft: Raft) -> None:
        await raft.wait(60).any_leader()
        tokens.extend([await token_of(raft.lock("report")) for _ in range(5)])

    async with open_raft("n1", data_dir=tmp_path / "old", initial_cluster={"n1": node}, **choices) as raft:
        await use(raft)
        index = (await raft.write(Put("k", b"v"))).log_id.index
        raft.trigger().snapshot()
        await raft.wait(60).metrics(lambda metrics: index_of(metrics.snapshot) >= index, "a snapshot")
        source = await raft.get_snapshot()
        backup.write_bytes(b"".join([chunk async for chunk in source.open(0)]))
        await source.close()
        await use(raft)
    for number, hour in enumerate(hours):
        monkeypatch.setattr(SystemClock, "wall", lambda self, hour=hour: began + 3600 * hour)
        folder, plugins = tmp_path / str(number), load_plugins()
        folder.mkdir()
        context = AdapterContext("n1", clock=SystemClock(), cluster=raft.config.cluster, data_dir=folder)
        await seed_cluster(
            backup,
            inspect(backup),
            plugins.log_storage("segments:log", context),
            plugins.snapshot_storage(f"file:{folder}/snapshots", context),
            context,
            node=node,
            machine="kv/1",
            single_term_leader=False,
            new_store_id=str(number) * 32,
            random_hex=str(number) * 32,
        )
        async with open_raft("n1", data_dir=folder, **choices) as raft:
            await use(raft)
    monkeypatch.setattr(SystemClock, "wall", lambda self: began + 3600 * 24 * 30)
    async with open_raft("n1", data_dir=tmp_path / "built anew", initial_cluster={"n1": node}, **choices) as raft:
        await use(raft)
    assert tokens == sorted(set(tokens))
    assert tokens[-1] < 2**53


@virtual_time
@pytest.mark.parametrize("shared", [False, True])
async def test_a_reader_does_not_wait_for_its_own_lock(shared: bool) -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        async with raft.lock("catalogue", shared=True):
            with pytest.raises(LockHeld):
                await token_of(raft.lock("catalogue", shared=shared))
