"""Stores in which 0.1.24 has left out a type, or has guarded a conversion in its own way, never change in silence."""

import asyncio
import json
from pathlib import Path

import clean_commands
import pytest
import typed_shops

from raftkit_core.errors import LevelMismatch

pytestmark = [pytest.mark.released, pytest.mark.parametrize("version", ["0.1.24"])]


async def on_release(python, *words):
    here = Path(__file__).parent
    output = await asyncio.to_thread(clean_commands.run, python, "typed_shops.py", *words, cwd=here, seconds=120)
    return json.loads(output.splitlines()[-1])


@pytest.mark.parametrize(
    ("name", "end", "spelling"),
    [
        ("base leader", "killed", "Table[Any]"),
        ("base all", "stopped", "Table[Any]"),
        ("part leader", "stopped", "Shelf[Any]"),
        ("part all", "killed", "Shelf[Any]"),
    ],
)
async def test_untyped_data_is_refused_with_the_annotation_that_opens_it(name, end, spelling, old_python, tmp_path):
    shown = await on_release(old_python, name, tmp_path, end)
    assert shown == ["'15'"] * 3
    with pytest.raises(LevelMismatch) as refused:
        await typed_shops.run(name, tmp_path, "read")
    assert f"write {spelling}," in refused.value.hint
    assert await typed_shops.run(f"any-{name}", tmp_path, "read") == shown
    assert await on_release(old_python, f"any-{name}", tmp_path, "read") == shown


async def test_a_log_of_conversions_on_every_node_replays_to_the_same_state(old_python, tmp_path):
    shown = await on_release(old_python, "converting", tmp_path, "killed")
    assert await typed_shops.run("converting", tmp_path, "read") == shown
