"""Runs the command line ``PYTHON -m raftkit_cli …`` in its arguments, with a check of the files twice a second."""

import runpy
import sys

from raftkit_core.services.damage import repair

if __name__ == "__main__":
    repair.FIRST_CHECK_SECONDS = 0.2
    repair.CHECK_INTERVAL_SECONDS = repair.CHECK_RETRY_SECONDS = 0.5
    repair.BUSY_PAUSE_SECONDS = repair.IDLE_PAUSE_SECONDS = 0.002
    sys.argv = sys.argv[3:]
    runpy.run_module("raftkit_cli", run_name="__main__")
