"""``python -m boxoffice`` runs three local nodes and the web server, until Ctrl-C. The data stays in ``cluster``."""

import subprocess
import sys

import uvicorn

from .web import app


def local_cluster(*words: str) -> None:
    if status := subprocess.call([sys.executable, "-m", "raftkit_cli", "local", *words, "--dir", "cluster"]):
        sys.exit(status)


local_cluster("up", "--base-port", "7401", "--state-machine", "import:boxoffice.office:Office")
try:
    uvicorn.run(app, port=8000)
finally:
    local_cluster("down")
