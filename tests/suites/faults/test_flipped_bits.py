"""Real nodes with ``rejoin_after_damage`` repair flipped bits without an operator, but only while the others are a
quorum."""

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from in_folders import flip_text
from live_folders import contents
from real_cluster import SETTLE_S, RealNode

from raftkit_core import AutopilotPolicy, Node
from raftkit_core.clock import SystemClock
from raftkit_core.offline.verify import verify_store
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.adapter import AdapterContext
from suites.faults.trials import TrialCluster, pick_leader_first, said, trial

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1200)]

FLIPS = 50
SETTINGS = """
[node]
join = {seeds}
rejoin_after_damage = true

[raft]
snapshot_policy = "logs:1500"
max_in_snapshot_log_to_keep = 1000
"""
"""Files live for some seconds, so that most flips meet a check before their file is replaced."""
FILES = {"segment": "log/*.seg", "snapshot": "snapshots/current.snapshot", "manifest": "log/manifest"}
OUTCOMES = {"has moved its data": "rejoined", "has skipped damaged": "skipped", "has repaired its": "repaired"}
"""By the words in the node's log."""


@asynccontextmanager
async def piloted(folder: Path) -> AsyncIterator[TrialCluster]:
    urls = dict(zip(("n1", "n2", "n3"), free_urls(3), strict=True))
    settings = SETTINGS.format(seeds=list(urls.values()))
    prefix = [sys.executable, str(Path(__file__).with_name("quick_checks.py"))]
    with TrialCluster(
        folder, storage="segments:log", settings=settings, listen=urls, prefix=lambda _: prefix
    ) as cluster:
        cluster.start(founders=())
        await cluster.started()
        async with cluster.client(timeout=SETTLE_S) as client:
            await client.initialize({node_id: Node(url) for node_id, url in urls.items()})
            await client.set_autopilot(AutopilotPolicy(3, ("n*",), stable_after_ms=300))
        yield cluster


@contextmanager
def flipped(folder: Path, parts: list[str], chance: random.Random) -> Iterator[tuple[str, Path, int]]:
    """Flip a bit in the used bytes of one of ``parts``. Yields the part, its file, and a descriptor of that."""
    while True:
        part = chance.choice(parts)
        with suppress(FileNotFoundError, IndexError):  # a running node replaces files, and a new one has no snapshot
            path = chance.choice(sorted(folder.glob(FILES[part])))
            file = path.open("r+b", buffering=0)
            content = file.read()
            if used := len(content.rstrip(b"\0") if part == "segment" else content):
                break
            file.close()
    with file:
        offset = chance.randrange(used)
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1 << chance.randrange(8)]), offset)
        print(f"byte {offset} of {used} in {path}", flush=True)
        yield part, path, file.fileno()


async def stop_and_verify(node: RealNode) -> None:
    """No earlier flip may be left in what the node still needs."""
    await node.stop()
    context = AdapterContext(node.id, clock=SystemClock(), data_dir=node.folder, read_only=True)
    log = SegmentLogStorage(node.folder / "log")
    assert (await verify_store(log, FileSnapshotStorage(node.folder / "snapshots"), context)).findings == []


async def until_healthy(cluster: TrialCluster, node: RealNode, checks: int) -> None:
    """Wait until ``node`` has finished so many more checks, and is one of three healthy voters. Restart it if it ends,
    as a supervisor would."""
    deadline = time.monotonic() + 2 * SETTLE_S
    checked_at_ms = time.time() * 1000
    while True:
        if node.exit_code is not None:
            node.kill()
            cluster.start(node.id, founders=())
            cluster.counts["restarts by the supervisor"] += 1
        cluster.check_alive()
        statuses = await cluster.statuses()
        if (own := statuses.get(node.id)) is not None and (own.files_checked_at_ms or 0) > checked_at_ms:
            checked_at_ms = own.files_checked_at_ms
            checks -= 1
        is_whole = len(statuses) == 3 and not any(each.vitals.damaged or each.joining for each in statuses.values())
        is_goal_met = any(each.autopilot and each.autopilot.is_goal_met for each in statuses.values())
        if checks <= 0 and is_whole and is_goal_met and not (node.folder / "rejoining").exists():
            return
        assert time.monotonic() < deadline, f"{node.id} is not healthy again: {statuses}"
        await asyncio.sleep(0.2)


async def flip_one_bit(cluster: TrialCluster, chance: random.Random, *, is_stopped: bool) -> None:
    node = cluster.nodes[await pick_leader_first(cluster, chance, cluster.nodes)]
    role = "leader" if await cluster.leader() == node.id else "follower"
    parts = ["segment", "segment", "snapshot"]
    if is_stopped:
        await stop_and_verify(node)
    else:
        parts.append("manifest")  # a node that cannot read its identity does not rejoin by itself
    logged = node.log.stat().st_size
    with flipped(node.folder, parts, chance) as (part, path, descriptor):
        if is_stopped:
            cluster.start(node.id, founders=())
        cluster.may_die = {node.id}
        await until_healthy(cluster, node, checks=1 if is_stopped else 2)  # the first may have begun before the flip
        cluster.may_die = set()
        text = node.log.read_bytes()[logged:].decode()
        outcome = next((name for words, name in OUTCOMES.items() if words in text), None)
        if outcome is None and os.fstat(descriptor).st_nlink:
            assert part == "segment", f"the flip in {path} was not found"
            outcome = "in purged entries"
    state = "stopped" if is_stopped else "running"
    cluster.counts.update([f"{state} {role}", f"{state} {part}: {outcome or 'file replaced'}"])
    await cluster.progress(20)


async def flips(cluster: TrialCluster, chance: random.Random) -> None:
    for number in range(FLIPS):
        await flip_one_bit(cluster, chance, is_stopped=number % 3 == 2)


async def test_three_nodes_under_load_survive_50_flipped_bits_without_an_operator(tmp_path: Path) -> None:
    async with piloted(tmp_path) as cluster:
        result = await trial(cluster, flips, seed=81, keep=tmp_path, clients=3)
        for node in cluster.nodes.values():
            await stop_and_verify(node)
    print(said(result), *(f"{count:3} {name}" for name, count in sorted(cluster.counts.items())), sep="\n")
    outcomes = Counter(name.partition(": ")[2] for name in cluster.counts.elements() if ": " in name)
    assert outcomes.total() == FLIPS
    assert outcomes["repaired"] >= 10
    assert outcomes["rejoined"] >= 5
    assert cluster.counts["running leader"]
    assert cluster.counts["stopped leader"]


def raftkit(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftkit_cli", *words, "-c", "raftkit.toml"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=SETTLE_S, check=False)


async def test_of_two_damaged_nodes_neither_sets_its_data_aside_and_their_advice_works(tmp_path: Path) -> None:
    async with piloted(tmp_path) as cluster:
        async with cluster.client(timeout=SETTLE_S) as client:
            await client.kv_put("money", b"<one hundred>")
        await cluster.agreed()
        intact, *damaged = cluster.nodes.values()
        await asyncio.gather(*(node.stop() for node in cluster.nodes.values()))
        for node in damaged:
            flip_text(node.folder, b"<one hundred>")
        before = [contents(node.folder) for node in damaged]

        # While it waits for a leader, a node survives SIGHUP, and SIGTERM ends it.
        waiting = damaged[0]
        cluster.start(waiting.id, founders=())
        await cluster.until(lambda: "asks its peers whether it may rejoin" in waiting.tail(1), "the question")
        waiting.process.send_signal(signal.SIGHUP)
        await waiting.stop()
        assert waiting.tail(1).endswith("stopped (SIGTERM)")

        cluster.may_die = {node.id for node in damaged}
        cluster.start(founders=())
        await cluster.until(lambda: all(node.exit_code is not None for node in damaged), "the end of both")
        for node in damaged:
            print(node.tail(8))
            assert node.exit_code == 10
            advice = " ".join(node.tail().split())
            assert f"{node.id} does not rejoin by itself, because no leader answers; keep the files" in advice
            assert "raftkit recover" in advice
            words = "node", "rejoin", "--id", node.id, "--data-dir", node.id, "--network", node.listen, "--yes"
            refused = await asyncio.to_thread(raftkit, tmp_path, *words, "--timeout", "1s")
            print(refused.stderr)
            assert refused.returncode == 4
            assert "raftkit recover" in " ".join(refused.stderr.split())
        assert [contents(node.folder) for node in damaged] == before

        await intact.stop()
        recovered = await asyncio.to_thread(raftkit, tmp_path, "recover", *cluster.nodes, "--yes")
        assert recovered.returncode == 0, recovered.stderr
        cluster.start(intact.id, founders=())
        await cluster.serving()
        async with cluster.client(timeout=SETTLE_S) as client:
            assert (await client.kv_get("money")).value == b"<one hundred>"
