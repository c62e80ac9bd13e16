"""The Makefile gets its uv through whichever installer is there."""

import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("make"), reason="needs make")]

PYTHON = """#!/bin/sh
case " $TOOLS " in *" $2 "*) ;; *) exit 1;; esac
[ "$PIP_REQUIRE_VIRTUALENV$PIP_USER" = 00 ] || exit 1
[ "$3" != install ] || echo pip
"""


@pytest.mark.parametrize(("tools", "used"), [("pip uv venv", "pip"), ("uv venv", "uv"), ("venv", "venv"), ("", "")])
def test_the_first_installer_is_used(tmp_path, tools, used):
    programs = {"bin/python3": PYTHON, ".uv/pip/bin/python": "#!/bin/sh\necho venv"}
    for name, text in (programs | ({"bin/uv": "#!/bin/sh\necho uv"} if "uv" in tools else {})).items():
        (file := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)
    words = [shutil.which("make"), "-f", Path(__file__).parents[2] / "Makefile", ".uv/bin/uv"]
    environment = {"PATH": str(tmp_path / "bin"), "TOOLS": tools, "PIP_REQUIRE_VIRTUALENV": "1", "PIP_USER": "1"}
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=30)
    assert (done.stdout.strip(), done.returncode == 0, "apt install" in done.stderr) == (used, bool(used), not used)
