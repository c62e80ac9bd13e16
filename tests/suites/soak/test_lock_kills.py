"""Kills and pauses holders, waiters and leaders, while processes count under locks. Each seed makes one round.

    uv run pytest -m soak tests/suites/soak/test_lock_kills.py -n 0 -s

A round hits the holder of each lock between its read and its write, a waiter of each lock, and the leader before and
after them. Paused workers wake when another one has counted, and then try their stale write.
"""

import asyncio
import os
import random
import subprocess
import sys
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, Signals

import aiohttp
import pytest
from seeding import seeds
from waiting import eventually

from raftkit_http import Client
from suites.soak.test_kills import digests_agree, local_cluster, raftkit

pytestmark = pytest.mark.soak

KINDS = ("async", "async", "sync", "sync", "shell")
WORKERS = 3
SIGNALS = [SIGKILL] * 8 + [SIGSTOP] * 3
"""The signals that one round deals out. It also pauses one holder that will try its stale write."""
SETTLE_SECONDS = 90.0
WORKER = Path(__file__).with_name("lock_worker.py")


class Counted:
    """One lock: its workers, and the counter behind a fence that they ask."""

    def __init__(self, name: str, kind: str, port: int, urls: list[str]) -> None:
        self.name = name
        self._kind = kind
        self._words = [sys.executable, str(WORKER), kind, name, str(port), *urls]
        if kind == "shell":
            self._words[:0] = [sys.executable, "-m", "raftkit_cli", "-e", ",".join(urls), "lock", name, "--"]
        self.workers: list[subprocess.Popen[bytes]] = []
        self.fence = self.value = self.updates = self.refused = 0
        self.stored: dict[int, int] = {}
        """Acknowledged values of the counter in the cluster, by token."""
        self.wrong: list[str] = []
        self._holder = 0
        self._paused: set[int] = set()
        self._signals: tuple[Signals, Signals] | None = None

    def fill(self) -> None:
        """Replace the workers that have ended."""
        for worker in self.workers:
            assert self._kind == "shell" or worker.poll() in (None, -SIGKILL), "a worker has crashed"
        self.workers = [worker for worker in self.workers if worker.poll() is None]
        self.workers += [subprocess.Popen(self._words) for _ in range(WORKERS - len(self.workers))]

    def answer(self, verb: str, pid: int, token: int, value: int) -> int:
        if verb == "stored":
            self.stored[token] = value
        elif token < self.fence:
            self.refused += 1
            if pid not in self._paused or self._kind == "shell":
                self.wrong.append(f"{pid} was not paused, and works with {token} after {self.fence}")
        elif token == self.fence and pid != self._holder:
            self.wrong.append(f"{pid} and {self._holder} both have {token}")
        elif verb == "write":
            self.value, self.updates = value, self.updates + 1
        else:
            self.fence, self._holder = token, pid
            self._send_signals()
        return self.value

    def _send_signals(self) -> None:
        if self._signals is not None:
            waiter = next(worker.pid for worker in self.workers if worker.pid != self._holder)
            for pid, number in zip((self._holder, waiter), self._signals, strict=True):
                os.kill(pid, number)
                if number == SIGSTOP:
                    self._paused.add(pid)
            self._signals = None

    async def hit(self, holder: Signals, waiter: Signals) -> None:
        """Send the signals at the next read. Returns when another worker has counted and the paused ones run again."""
        self._paused.clear()
        self._signals = holder, waiter
        await eventually(lambda: self._signals is None)
        fence = self.fence
        await eventually(lambda: self.fence > fence)
        updates = self.updates
        await eventually(lambda: self.updates > updates)
        for pid in self._paused:
            os.kill(pid, SIGCONT)

    async def check(self, client: Client) -> None:
        assert self.wrong == []
        assert self.value == self.updates, f"the fenced counter {self.name} lost or doubled an update"
        values = [value for _, value in sorted(self.stored.items())]
        assert values == sorted(set(values)), f"the key {self.name} lost an update"
        if values:
            found = await client.kv_get(self.name)
            assert values[-1] <= int(found.value) <= self.updates


async def all_stand_in_line(counted: Counted, url: str) -> None:
    async with asyncio.timeout(SETTLE_SECONDS), aiohttp.ClientSession(url) as http:
        while True:
            counted.fill()
            async with http.get(f"/v1/places/lock/{counted.name}") as response:
                answer = await response.json()
            if answer["ok"] and answer["data"]["waiting"] == WORKERS - 1:
                return
            await asyncio.sleep(0.3)


async def hit_leader(folder: Path, client: Client, number: Signals, after: float) -> None:
    await asyncio.sleep(after)
    async with asyncio.timeout(SETTLE_SECONDS):
        while (leader := (await client.status()).leader) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    for verb in ("kill", "restart") if number == SIGKILL else ("pause", "resume"):
        await asyncio.to_thread(raftkit, folder, "local", verb, leader, "--dir", str(folder / "cluster"))
        await asyncio.sleep(1.5 if verb == "pause" else 0.2)


async def one_round(folder: Path, client: Client, locks: list[Counted], chance: random.Random) -> Counter[str]:
    """Run one round. Returns how often each event happened."""
    signals = chance.sample(SIGNALS, len(SIGNALS))
    stale = chance.choice([counted for counted, kind in zip(locks, KINDS, strict=True) if kind != "shell"])
    happened: Counter[str] = Counter()

    def signal_for(role: str, must_pause: bool = False) -> Signals:
        number = SIGSTOP if must_pause else signals.pop()
        happened[f"{number.name} {role}"] += 1
        return number

    await hit_leader(folder, client, signal_for("leader"), chance.uniform(0, 1))
    await asyncio.gather(
        *(counted.hit(signal_for("holder", counted is stale), signal_for("waiter")) for counted in locks),
        hit_leader(folder, client, signal_for("leader"), chance.uniform(0, 2)),
    )
    return happened


async def run_rounds(folder: Path, urls: list[str], rounds: range) -> Counter[str]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            if words := (await reader.readline()).decode().split():
                writer.write(b"%d" % locks[int(words[0])].answer(words[1], *map(int, words[2:])))

    def totals() -> Counter[str]:
        return Counter(
            updates=sum(counted.updates for counted in locks),
            refused=sum(counted.refused for counted in locks),
            stored=sum(len(counted.stored) for counted in locks),
        )

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, Client(urls, timeout=30) as client:
        locks = [Counted(str(name), kind, server.sockets[0].getsockname()[1], urls) for name, kind in enumerate(KINDS)]
        try:
            await asyncio.gather(*(all_stand_in_line(counted, urls[0]) for counted in locks))
            for seed in rounds:
                happened = await one_round(folder, client, locks, random.Random(seed))
                await asyncio.gather(*(all_stand_in_line(counted, urls[0]) for counted in locks))
                for counted in locks:
                    await counted.check(client)
                print(f"seed {seed}: {dict(happened)}; so far {dict(totals())}")
        finally:
            for worker in [worker for counted in locks for worker in counted.workers]:
                worker.kill()
                worker.wait()
    assert await digests_agree(urls), "the nodes hold different states"
    return totals()


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("rounds", [seeds(4)], ids=str)
def test_kills_lose_and_double_no_update_under_a_lock(
    rounds: range, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKIT_CONFIG_DIR", str(tmp_path / "config"))
    with local_cluster(tmp_path) as urls:
        total = asyncio.run(run_rounds(tmp_path, urls, rounds))
    assert total["refused"], "no paused holder tried its write, so the fence was not tested"
