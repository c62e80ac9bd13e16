"""``python tests/selftest --seeds 200`` runs the simulators."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raftkit_cli.main import cli
from selftest import plugin

cli.main(["sim", *sys.argv[1:]], plugins=(plugin,))
