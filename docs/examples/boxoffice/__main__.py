"""``python -m boxoffice`` runs three local nodes and the web server, until Ctrl-C. The data stays in ``cluster``."""

import logging
import os
import subprocess
import sys
from pathlib import Path

import uvicorn

from .web import app


def local_cluster(*words: str) -> None:
    if status := subprocess.call([sys.executable, "-m", "raftkit_cli", "local", *words, "--dir", "cluster"]):
        sys.exit(status)


logging.basicConfig(level=logging.INFO)
os.environ["PYTHONPATH"] = str(Path(__file__).parents[1])  # where the nodes find this package
local_cluster("up", "--base-port", "7401", "--state-machine", "import:boxoffice.office:Office")
try:
    uvicorn.run(app, port=8000)
finally:
    local_cluster("down")
