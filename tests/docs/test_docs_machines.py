"""Follows the pages about operating three machines step by step, as a reader would."""

from __future__ import annotations

from pathlib import Path

import pytest
from machines import Machines, commands, section

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]


PAGES = ["backup.md", "members.md", "monitoring.md", "security.md", "upgrade.md"]


def test_the_setup_takes_at_most_twelve_commands() -> None:
    places = [place for _, place in commands(section("three-machines.md", "Set up"))]
    assert sum(3 if place == "each machine" else 1 for place in places) <= 12


def test_three_machines_are_set_up_and_restarted(tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        machines.read(section("three-machines.md").partition("\n## Without systemd\n")[0])


@pytest.mark.parametrize("page", PAGES)
def test_the_commands_of_the_page_work(page: str, tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        machines.read(section("three-machines.md", "Set up"))
        machines.read(section(page))
