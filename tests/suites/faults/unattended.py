"""Takes a cluster of real processes through scaling, outages and replacement, under writes and without an operator.

``test_autopilot_unattended.py`` runs this program in namespaces of its own, with a private loopback interface and
/etc/hosts. The nodes have the arguments of ``docs/kubernetes.yaml``, and so use TLS and join by one DNS name.
"""

import asyncio
import fcntl
import os
import re
import shutil
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

import aiohttp

from raftkit_core.errors import RaftError
from raftkit_core.types.autopilot import AutopilotStatus
from raftkit_http import Client

MANIFEST = Path(__file__).parents[3] / "docs" / "kubernetes.yaml"
PROGRAM = [sys.executable, "-m", "raftkit_cli"]
ZONES = {f"raftkit-{number}": zone for number, zone in enumerate("abcababcabc")}
STRANGER = "stranger"
ADDRESSES = {name: f"127.0.1.{number}" for number, name in enumerate([*ZONES, STRANGER], 1)}
SETTINGS = """
heartbeat_interval_ms = "250ms"
election_timeout_min_ms = "2s"
election_timeout_max_ms = "3s"
snapshot_policy = "logs:100"
max_in_snapshot_log_to_keep = 20
purge_batch_size = 1
"""
"""Timeouts for a loaded machine, and a short log, so that later nodes need a snapshot."""
PHASE_SECONDS = 150
SIOCSIFFLAGS, IFF_UP = 0x8914, 1


def settings_of_the_manifest() -> str:
    """They end with the table ``[raft]``."""
    return MANIFEST.read_text().partition("raftkit.toml: |\n")[2].partition("---")[0]


def pods(*numbers: int) -> list[str]:
    return [f"raftkit-{number}" for number in numbers]


def url(name: str) -> str:
    return f"https://{name}.raftkit:7401"


def isolate() -> None:
    """Bring up the loopback interface, and resolve names only from the file ``hosts``."""
    with socket.socket() as probe:
        fcntl.ioctl(probe, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    for name, text in {"hosts": "", "nsswitch.conf": "hosts: files\n", "host.conf": "multi on\n"}.items():
        Path(name).write_text(text)
        subprocess.run(["mount", "--bind", name, f"/etc/{name}"], check=True)


class Orchestrator:
    """Starts and stops pods, and publishes the names of those that run, as Kubernetes does."""

    def __init__(self) -> None:
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *names: str) -> None:
        block = re.search(r"\n( +)args:\n((?:\1  - .*\n)+)", MANIFEST.read_text())
        assert block is not None
        self._publish([*self.running, *names])
        for name in names:
            text = block[2].replace("$(POD)", name).replace("//*:", f"//{ADDRESSES[name]}:")
            text = text.replace("=/data/", f"=data/{name}/").replace("=/secrets/", "=secrets/")
            text = text.replace(".$(NAMESPACE).svc", "")
            text = text.replace("=/settings/raftkit.toml", "=settings.toml")
            arguments = [line.strip().removeprefix("- ") for line in text.splitlines()]
            with Path(f"{name}.log").open("ab") as log:
                self.running[name] = subprocess.Popen(
                    [*PROGRAM, *arguments, "--tag", f"zone={ZONES.get(name, 'a')}"],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )

    async def stop(self, name: str) -> None:
        process = self.running.pop(name)
        process.terminate()
        assert await asyncio.to_thread(process.wait, 60) == 0, f"{name} did not end cleanly"
        self._publish(list(self.running))

    def kill(self, *names: str) -> None:
        for name in names:
            process = self.running.pop(name)
            process.kill()
            process.wait()
        self._publish(list(self.running))

    async def until_ready(self, *names: str) -> None:
        async with asyncio.timeout(PHASE_SECONDS), aiohttp.ClientSession() as http:
            for name in names:
                while True:
                    assert self.running[name].poll() is None, f"{name} has ended"
                    with suppress(aiohttp.ClientError):
                        async with http.get(f"https://{ADDRESSES[name]}:7401/readyz", ssl=False) as response:
                            if response.status == 200:
                                break
                    await asyncio.sleep(0.5)

    def _publish(self, names: list[str]) -> None:
        lines = [f"{ADDRESSES[name]} {host}\n" for name in names for host in (f"{name}.raftkit", "raftkit")]
        with Path("hosts").open("r+") as hosts:  # in place, and never empty: running nodes read it meanwhile
            hosts.write("".join(["127.0.0.1 localhost\n", *lines]).ljust(4095, "#") + "\n")


async def raftkit(*arguments: str, status: int = 0) -> str:
    login = ["--secret-file", "secrets/cluster.secret", "--timeout", "60s"]
    done = await asyncio.to_thread(
        subprocess.run, [*PROGRAM, *login, *arguments], capture_output=True, text=True, check=False
    )
    print(f"$ raftkit {' '.join(arguments)}\n{done.stdout}{done.stderr}", flush=True)
    assert done.returncode == status
    return done.stdout


class Story:
    """The phases. Each ends when autopilot has reached the expected state and a further write was acknowledged."""

    def __init__(self, pods: Orchestrator, client: Client) -> None:
        self.pods = pods
        self.client = client
        self.acknowledged: dict[str, bytes] = {}
        self._began = time.monotonic()

    async def write(self) -> None:
        for number in count():
            with suppress(RaftError):
                await self.client.kv_put(f"k{number:06}", b"%d" % number)
                self.acknowledged[f"k{number:06}"] = b"%d" % number
            await asyncio.sleep(0.05)

    async def until(self, what: str, is_reached: Callable[[AutopilotStatus], bool]) -> AutopilotStatus:
        deadline = time.monotonic() + PHASE_SECONDS
        seen: object = None
        before = None
        while time.monotonic() < deadline:
            try:
                seen = status = await self.client.admin.autopilot_status()
            except RaftError as error:
                seen = error
            else:
                if is_reached(status) and before is None:
                    before = len(self.acknowledged)
                elif is_reached(status) and len(self.acknowledged) != before:
                    print(f"{time.monotonic() - self._began:4.0f} s, {before} writes: {what}", flush=True)
                    return status
            await asyncio.sleep(0.5)
        raise AssertionError(f"not reached: {what}; {seen}")

    async def until_voters(self, what: str, names: list[str]) -> AutopilotStatus:
        return await self.until(what, lambda status: status.is_goal_met and voters(status) == sorted(names))

    async def operate(self, *arguments: str, status: int = 0) -> str:
        return await raftkit("-e", url(next(iter(self.pods.running))), *arguments, status=status)

    async def scale(self) -> None:
        await self.operate("autopilot", "set", "--voters", "5")
        self.pods.start(*pods(3, 4), STRANGER)
        await self.until_voters("five voters", pods(0, 1, 2, 3, 4))
        await self.until(
            "a stranger is refused",
            lambda status: any(one.id == STRANGER and "no pattern" in str(one.refusal) for one in status.applicants),
        )
        await self.pods.stop(STRANGER)
        await self.operate("autopilot", "set", "--voters", "3")
        await self.until("three voters", lambda status: status.is_goal_met and len(voters(status)) == 3)
        for name in pods(4, 3):
            await self.pods.stop(name)
        await self.until_voters("three nodes", pods(0, 1, 2))

    async def lose_a_volume(self) -> None:
        leader = (await self.until("a leader", lambda status: status.is_goal_met)).leader
        self.pods.kill(leader)
        await asyncio.to_thread(shutil.rmtree, f"data/{leader}")
        self.pods.start(leader)
        await self.pods.until_ready(leader)
        await self.until_voters(f"the leader {leader} has lost its volume and votes again", pods(0, 1, 2))

    async def lose_a_zone_and_a_node(self) -> None:
        self.pods.start(*pods(3, 4, 7))
        await self.pods.until_ready(*pods(3, 4, 7))
        status = await self.until(
            "three standbys", lambda status: sum(m.state == "stable" for m in status.members) == 6
        )
        assert status.critical_zone is None
        self.pods.kill(*(name for name in self.pods.running if ZONES[name] == "a"))
        status = await self.until(
            "zone a is lost and replaced",
            lambda status: status.is_goal_met and set(voters(status)) <= set(self.pods.running),
        )
        assert status.critical_zone is not None
        await self.operate("autopilot", "show")
        self.pods.kill(status.leader)
        await self.until_voters(f"{status.leader} is lost too, and replaced", list(self.pods.running))

    async def replace_all_instances(self) -> None:
        for old, new in zip(list(self.pods.running), pods(8, 9, 10), strict=True):
            self.pods.start(new)
            await self.pods.until_ready(new)
            await self.pods.stop(old)
            # The vote was handed over before the old process ended, and not only after it had been silent for long.
            assert old not in voters(await self.until(f"{new} has replaced {old}", lambda status: True))
        await self.until_voters("all instances are replaced", pods(8, 9, 10))

    async def remove_and_take_back(self) -> None:
        (name,) = pods(10)
        await self.operate("member", "remove", name, "--yes")
        await self.until(
            "a removed node is refused",
            lambda status: any(one.id == name and "removed" in str(one.refusal) for one in status.applicants),
        )
        await self.operate("member", "add", name, url(name))
        assert not (await self.until_voters("it is taken back", pods(8, 9, 10))).barred
        assert "healthy" in await self.operate("status")

    async def check_writes(self) -> None:
        """Read all keys through each remaining node, and compare them with the acknowledged writes."""
        for name in self.pods.running:
            async with connect(url(name)) as client:
                stored: dict[str, bytes] = {}
                while page := await client.kv_list("k", limit=1000, after=max(stored, default=None)):
                    stored |= {item.key: item.value for item in page}
            lost = [key for key, value in self.acknowledged.items() if stored.get(key) != value]
            assert not lost, f"{name} lacks {lost}"
        print(f"none of {len(self.acknowledged)} acknowledged writes is lost")


def voters(status: AutopilotStatus) -> list[str]:
    return sorted(member.id for member in status.members if member.voter)


def connect(*urls: str) -> Client:
    return Client(urls, secret=Path("secrets/cluster.secret").read_text(), timeout=10)


async def main() -> None:
    await raftkit("token", "new", "app", "--role", "write", "--tokens", "secrets/tokens")
    orchestrator = Orchestrator()
    orchestrator.start(*pods(0, 1, 2))
    init = ["-e", url("raftkit-0"), "cluster", "init", "--discover", "https://raftkit:7401", "--expect", "3"]
    await raftkit(*init, "--wait", "2m")
    await raftkit(*init, status=8)
    async with connect(*map(url, ZONES)) as client:
        story = Story(orchestrator, client)
        await story.operate("autopilot", "set", "--admit=raftkit-*", "--stable-after=3s", "--replace-after=12s")
        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(story.write())
            await story.scale()
            await story.lose_a_volume()
            await story.lose_a_zone_and_a_node()
            await story.replace_all_instances()
            await story.remove_and_take_back()
            writer.cancel()
        await story.check_writes()


if __name__ == "__main__":
    isolate()
    Path("settings.toml").write_text(settings_of_the_manifest() + SETTINGS)
    Path("secrets").mkdir()
    Path("secrets/cluster.secret").write_text(os.urandom(32).hex())
    asyncio.run(main())
