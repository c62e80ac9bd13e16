"""An idle cluster of processes syncs and writes nothing."""

import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from live_folders import contents

from raftkit_cli.cluster.layout import ClusterFolder, LocalCluster
from raftkit_core.testing.ports import free_ports

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

IDLE_S = 60.0


def written_bytes(pid: int) -> int:
    """What the process has caused to be written to a disk."""
    lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    return int(next(line for line in lines if line.startswith("write_bytes:")).split()[1])


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs /proc/PID/io (Linux)")
def test_a_minute_of_an_idle_cluster_syncs_and_writes_nothing(tmp_path: Path) -> None:
    plan = LocalCluster.plan(
        cluster="idle", count=3, ports=free_ports(3), storage="segments:log", network="http", state_machine="kv"
    )
    folder = ClusterFolder(tmp_path / "cluster", plan)
    tracers: list[tuple[subprocess.Popen[bytes], Path]] = []
    try:
        for node in plan.nodes:
            folder.start(node, tied=True)
        command = [sys.executable, "-m", "raftkit_cli", "-e", plan.url(plan.nodes[0]), "kv", "put", "k", "v"]
        deadline = time.monotonic() + 40
        while subprocess.run(command, capture_output=True, check=False).returncode != 0:
            assert time.monotonic() < deadline, folder.log_tail(plan.nodes[0], 20)
            time.sleep(0.3)
        time.sleep(3)
        pids = [node.pid for node in plan.nodes if node.pid is not None]
        assert len(pids) == 3
        # A node's check of its files reads them, and Linux counts the first update of an access time as a write.
        contents(folder.path)
        before = [written_bytes(pid) for pid in pids]
        # Strace also sees syncs that write nothing. Without strace, only written bytes are checked.
        if shutil.which("strace") is not None:
            for pid in pids:
                told = tmp_path / f"{pid}.strace"
                words = ["strace", "-f", "-q", "-e", "trace=fsync,fdatasync,sync_file_range,msync", "-o", str(told)]
                tracers.append((subprocess.Popen([*words, "-p", str(pid)], stderr=subprocess.DEVNULL), told))
        time.sleep(IDLE_S)
        assert [written_bytes(pid) for pid in pids] == before
        for tracer, told in tracers:
            if tracer.poll() is None:  # strace has already exited if tracing is not permitted
                calls = [line for line in told.read_text().splitlines() if "sync" in line]
                assert calls == []
    finally:
        for tracer, _ in tracers:
            tracer.terminate()
            tracer.wait(10)
        folder.kill_all()
