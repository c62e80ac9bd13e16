"""Under gevent, the workers of a blocking node or client are greenlets in the thread of its event loop."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.hosts

PROGRAM = """
from gevent import monkey; monkey.patch_all()
import time
from concurrent.futures import ThreadPoolExecutor
from raftkit_core.util.loop_thread import LoopThread, start_in_thread

async def work():
    # The sleep lets the loop begin to wait before the result comes. It has no timer that would wake it.
    return await start_in_thread(lambda: time.sleep(0.01) or "done")

thread = LoopThread("node", lambda: thread.stop())
print(thread.run(work(), 20))
# The sleep leaves this job unfinished at the exit, so it prints only if Python waits for it.
ThreadPoolExecutor().submit(lambda: time.sleep(0.1) or print("the program's own work"))
"""


def test_a_worker_wakes_the_loop_and_does_not_disturb_the_exit():
    pytest.importorskip("gevent")
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("done\nthe program's own work\n", "")
