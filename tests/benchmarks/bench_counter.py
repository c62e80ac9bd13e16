"""Eight blocking workers add to one counter on three nodes: ``kv_increment`` against a loop of ``kv_cas``.

uv run --directory tests python -m benchmarks.bench_counter [--smoke]
"""

import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from statistics import median

from raftkit_core.errors import PreconditionFailed
from raftkit_http import SyncClient
from support.neighbouring_ports import base_port

WORKERS, TURNS, SECONDS = (2, 1, 0.1) if "--smoke" in sys.argv else (8, 5, 1.5)


def with_cas(client, key):
    while True:
        found = client.kv_get(key)
        with suppress(PreconditionFailed):
            return client.kv_cas(key, found and found.value, b"%d" % (int(found.value if found else 0) + 1))


def with_increment(client, key):
    client.kv_increment(key)


def work(urls, add):
    with SyncClient(urls, timeout=30) as client:
        add(client, "warm")
        count, began = 0, time.monotonic()
        while time.monotonic() < began + SECONDS:
            add(client, "counter")
            count += 1
        return count / (time.monotonic() - began)


def main():
    port = base_port(3)
    urls = [f"http://127.0.0.1:{port + number}" for number in range(3)]
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(WORKERS) as pool:
        local = [sys.executable, "-m", "raftkit_cli", "local"]
        options = {"cwd": folder, "env": os.environ | {"RAFTKIT_CONFIG_DIR": folder}, "capture_output": True}
        subprocess.run([*local, "up", "--dir", "nodes", "--base-port", str(port)], check=True, **options)
        try:
            rates = {with_cas: [], with_increment: []}
            for add in list(rates) * TURNS:
                rates[add].append(sum(pool.map(work, [urls] * WORKERS, [add] * WORKERS)))
        finally:
            subprocess.run([*local, "down", "--dir", "nodes"], check=True, **options)
    loop, increment = map(median, rates.values())
    print(f"kv_cas loop {loop:.0f}/s, kv_increment {increment:.0f}/s: {increment / loop:.1f} times")


if __name__ == "__main__":
    main()
