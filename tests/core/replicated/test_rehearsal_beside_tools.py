"""``rehearse`` under profilers, debuggers and ``python -O``."""

import cProfile
import os
import pstats
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from raftkit_core import Replicated, command
from raftkit_core.testing import rehearse


class Paused(Replicated, run_on="all"):
    count: int = 0

    @command
    def add(self, pauses: bool = False, reads_clock: bool = False) -> int:
        if pauses:
            breakpoint()
        self.count += int(time.time()) if reads_clock else 1
        return self.count

    @command
    def thread(self) -> str:
        THREADS.append(threading.current_thread())
        return ""


THREADS = []


def check_both_verdicts(**arguments):
    assert rehearse(Paused).add(**arguments).result() == 1
    with pytest.raises(AssertionError, match="reads the clock"):
        rehearse(Paused).add(reads_clock=True, **arguments).result()


def afterwards():
    pass


def test_cprofile_goes_on_recording():
    with cProfile.Profile() as profile:
        check_both_verdicts()
        afterwards()
    assert "afterwards" in {name for _, _, name in pstats.Stats(profile).stats}


def test_the_hook_of_a_profiler_for_all_threads_is_left_alone():
    THREADS.clear()
    threading.setprofile(lambda *_: None)
    try:
        rehearse(Paused).thread().result()
    finally:
        threading.setprofile(None)
    assert THREADS[0] is not threading.current_thread()


def test_what_a_debugger_does_is_not_blamed_on_the_command(monkeypatch):
    monkeypatch.setattr(sys, "breakpointhook", lambda: os.stat(__file__))
    check_both_verdicts(pauses=True)


@pytest.mark.slow
@pytest.mark.thorough
def test_the_checks_run_with_python_o():
    program = f"from {Path(__file__).stem} import *; rehearse(Paused).add(reads_clock=True).result()"
    cwd = Path(__file__).parent
    done = subprocess.run([sys.executable, "-BO", "-c", program], capture_output=True, text=True, cwd=cwd, check=False)
    assert "AssertionError: Paused.add() reads the clock" in done.stderr
