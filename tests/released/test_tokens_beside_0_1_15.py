"""The release 0.1.15 reads and edits a file in which a token has two secrets."""

import subprocess
import sys

import pytest
from old_version import RELEASES, ROOT, why_not

from raftkit_core.admin.tokens import begin_rotation, end_rotation, new_token, read_tokens

pytestmark = pytest.mark.released

MODULE = "raftkit-core/src/raftkit_core/admin/tokens.py"


@pytest.fixture
def older(tmp_path):
    """Prints an expression in the released module that reads and writes tokens."""
    if reason := why_not(RELEASES["0.1.15"]):
        pytest.skip(reason)
    source = subprocess.check_output(["git", "show", f"{RELEASES['0.1.15']}:{MODULE}"], cwd=ROOT, text=True)

    def run(expression):
        program = f"{source}\npath = Path('tokens')\nprint({expression})"
        return subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True).strip()

    return run


def test_an_older_release_accepts_one_secret_at_a_time_and_revokes_both(older, tmp_path):
    path = tmp_path / "tokens"
    old = new_token(path, "app", "write", prefixes=["app/"])
    new, _ = begin_rotation(path, "app")
    accepted = f"[bool(read_tokens(path).find(each)) for each in {[old, new]}]"
    assert older(accepted) == "[True, False]"
    assert older("read_tokens(path).fingerprint") != read_tokens(path).fingerprint, "so the status warns"
    end_rotation(path, "app", keep="new")
    assert older(accepted) == "[False, True]"
    assert older("read_tokens(path).fingerprint") == read_tokens(path).fingerprint
    begin_rotation(path, "app")
    older("revoke_token(path, 'app')")
    assert read_tokens(path).tokens == ()
