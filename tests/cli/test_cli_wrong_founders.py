"""``node run`` names a wrong address in ``initial_cluster`` as ``config check`` does, and keeps running."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftkit_core.testing.ports import free_urls


@pytest.mark.slow
@pytest.mark.parametrize("address", ["127.0.0.1:7402", "http://me:secret@127.0.0.1:7402"])
@pytest.mark.thorough(unless=r"^http://me:secret@127\.0\.0\.1:7402$")
def test_a_start_has_the_words_of_config_check(raftkit, address):
    first, own = free_urls(2)
    Path("n2.toml").write_text(
        f'[node]\nid = "n2"\n[network]\nurl = "{own}"\n[bootstrap.initial_cluster]\nn1 = "{first}"\nn2 = "{address}"\n'
    )
    error = raftkit.json("config", "check", "n2.toml", code=9)["error"]
    words = [sys.executable, "-m", "raftkit_cli", "node", "run", "-c", "n2.toml", "--tied"]
    said = ""
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        while "learner, term 0" not in said and (line := process.stderr.readline()):
            said += line
        said += process.communicate(timeout=30)[1]
    assert process.returncode == 0, said
    assert f"node n2: {error['message']}; {error['hint']}\n" in said
    assert "secret" not in said
