"""The manual lists every flaw that makes a member unhealthy."""

import re
from pathlib import Path
from typing import get_args, get_type_hints

from raftkit_core.types.soundness import HANGING, Flaw, Vitals, flaws


def test_the_table_has_every_flaw_that_does_not_only_concern_leadership():
    page = (Path(__file__).parents[3] / "docs/operate/monitoring.md").read_text()
    section = page.partition("## Healthy nodes")[2].partition("\n## ")[0]
    of_leaders = Vitals(leader_fault=HANGING, has_given_way=True)
    harmless = {each.kind for each in {*flaws(of_leaders, as_leader=True)} - {*flaws(of_leaders)}}
    assert (
        set(re.findall(r"^\| `(\w+)`", section, re.MULTILINE)) == set(get_args(get_type_hints(Flaw)["kind"])) - harmless
    )
