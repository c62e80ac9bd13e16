"""``raftkit plugins check`` with a class whose commands run on the leader."""

import pytest


def check(raftkit, folder, sample, *options):
    (samples := folder / "commands.jsonl").write_text(sample)
    return raftkit("plugins", "check", "import:tills:Till", "--commands", str(samples), *options)


@pytest.mark.slow
def test_the_kit_applies_the_effects_of_its_commands(raftkit, tmp_path):
    done = check(raftkit, tmp_path, '{"type": "store", "key": "a", "size_bytes": 3}', "-k", "test_m4_a_restored")
    assert "1 passed" in done.stdout, done.stderr


def test_a_wrong_sample_is_named(raftkit, tmp_path):
    assert "sample 1 is not a command of till/1" in check(raftkit, tmp_path, '{"type": "store", "key": 5}').stderr
