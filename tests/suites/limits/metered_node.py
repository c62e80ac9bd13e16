"""A node in a process of its own, with a cap on its memory and a meter for its longest step. Needs Linux."""

import asyncio
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from raftkit_core.testing.ports import free_urls

if sys.platform != "win32":
    import resource

MIB = 1024 * 1024
BUDGET_MIB = 1024
"""What docs/reference/limits.md allows all requests together. The node is capped at this much more than it has
before."""
HERE = Path(__file__).parent


@dataclass
class Cost:
    step_seconds: float = 0.0
    step_seconds_without_gc: float = 0.0
    memory_mib: float = 0.0


class MeteredNode:
    def __init__(self, folder, machine, step_limit, *flags):
        self.step_limit = step_limit
        (self.url,) = free_urls(1)
        self.data = {}
        """What the functions of ``stored_data`` have returned, by function."""
        self.log = folder / "node.log"
        command = ["node", "run", "--id", "n1", "--data-dir", "n1", "--network", self.url, "--etcd-api"]
        command += ["--initial-cluster", f"n1={self.url}", "--storage", "segments:log", "--state-machine", machine]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, str(HERE / "metered_main.py"), *command, *flags],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=folder,
                env=os.environ | {"PYTHONPATH": str(HERE.parents[1])},
            )
        self._proc = Path(f"/proc/{self._process.pid}")

    def __enter__(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        until = time.monotonic() + 120
        while self._process.poll() is None and time.monotonic() < until:
            try:
                with opener.open(self.url + "/readyz", timeout=60):
                    return self
            except urllib.error.HTTPError as error:
                error.close()
            except OSError:
                pass
            time.sleep(0.05)
        self.__exit__()
        raise AssertionError(self.log.read_text())

    def __exit__(self, *_):
        self._process.kill()
        self._process.communicate()

    @contextmanager
    def measured(self):
        cost = Cost()
        self._longest_step()
        cap = int((self._mib("VmData") + BUDGET_MIB) * MIB)
        resource.prlimit(self._process.pid, resource.RLIMIT_DATA, (cap, resource.RLIM_INFINITY))
        (self._proc / "clear_refs").write_text("5")  # resets the peak
        before = self._mib("VmRSS")
        yield cost
        cost.step_seconds, cost.step_seconds_without_gc = self._longest_step()
        cost.memory_mib = self._mib("VmHWM") - before

    async def until_idle(self):
        """Wait until the node has done what it can, which is when it uses less than a fifth of a processor."""
        before = -1.0
        while (seconds := self._cpu_seconds()) - before > 0.015:
            before = seconds
            await asyncio.sleep(0.1)

    def _longest_step(self):
        self._process.send_signal(signal.SIGUSR2)
        line = self._process.stdout.readline()
        assert line, f"the node has ended:\n{self.log.read_text()[-3000:]}"
        return map(float, line.split())

    def _mib(self, field):
        return int((self._proc / "status").read_text().split(f"{field}:")[1].split()[0]) / 1024

    def _cpu_seconds(self):
        user, system = (self._proc / "stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
