"""Commands on a system without a writable temporary folder, as in a container."""

import pytest

from raftkit_cli.invocation import spooling
from raftkit_cli.remote import key_transfer

pytestmark = pytest.mark.slow


def test_only_a_long_export_needs_a_temporary_folder(raftkit, serving, monkeypatch):
    with serving() as url:
        raftkit.json("--timeout", "30s", "kv", "put", "a", "1", endpoint=url)
        monkeypatch.delenv("TMPDIR", raising=False)
        monkeypatch.setattr(spooling, "_ON_DISK", "missing")
        monkeypatch.setattr("tempfile.tempdir", None)
        monkeypatch.setattr("tempfile._candidate_tempdir_list", lambda: ["missing"])
        assert raftkit("kv", "export", endpoint=url).stdout == '{"key":"a","value":"1"}\n'
        monkeypatch.setattr(key_transfer, "IN_MEMORY_BYTES", 1)
        assert "set TMPDIR" in raftkit("kv", "export", endpoint=url).stderr
