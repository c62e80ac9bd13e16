"""Follows the pages about operating three machines step by step, as a reader would."""

from __future__ import annotations

from pathlib import Path

import pytest
from machines import Machines, commands, section, without
from redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

LOST_MAJORITY = section("operate/backup.md", "A lost majority")
PAGES = {
    # test_docs_tutorial.py makes the copy, which is of the tutorial's cluster.
    "backup": without("operate/backup.md", "Copy production to a laptop", "A lost majority"),
    # test_docs_console.py sets the priority, on a local cluster. The survivor is the node that this page adds.
    "members": without("operate/members.md", "Leader priority") + LOST_MAJORITY,
    "monitoring": section("operate/monitoring.md"),
    "security": section("operate/security.md"),
    "upgrade": section("operate/upgrade.md"),
}


def test_the_setup_takes_at_most_twelve_commands() -> None:
    places = [place for _, place in commands(section("operate/deploy.md", "Set up"))]
    assert sum(3 if place == "each machine" else 1 for place in places) <= 12


def test_three_machines_are_set_up_and_restarted(tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        machines.read(section("operate/deploy.md").partition("\n## Without systemd\n")[0])


@pytest.mark.parametrize("page", PAGES)
def test_the_commands_of_the_page_work(page: str, tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        machines.read(section("operate/deploy.md", "Set up"))
        machines.read(PAGES[page])


@pytest.mark.skipif(not BINARIES, reason=NO_SERVER)
def test_with_redis_a_nodes_data_is_replaced_and_a_lost_majority_recovered(tmp_path: Path) -> None:
    def typed(place: str, *lines: str) -> str:
        return f"On {place}:\n\n```console\n" + "".join(f"$ {line}\n" for line in lines) + "```\n\n"

    (tmp_path / "redis").mkdir()
    server = RedisServer(next(iter(BINARIES.values())), tmp_path / "redis", dict(STRICT))
    server.start()
    try:
        with Machines(tmp_path) as machines:
            first, _, rest = section("operate/deploy.md", "Set up").partition("\n2. ")
            machines.read(first)
            where = f"127.0.0.1:{server.port}/0"
            for node in ("n1", "n2", "n3"):
                file = machines.homes[node] / "raftkit.toml"
                settings = file.read_text().replace("segments:log", f"redis://{where}")
                file.write_text(f'{settings}[state_machine]\nname = "redis-kv://{where}"\n')
            machines.read(rest)
            store = server.command("HGET", "{raftkit:default/default/n3}:meta", "identity")
            machines.read(section("operate/members.md", "Replace a node's data"))
            assert server.command("HGET", "{raftkit:default/default/n3}:meta", "identity") not in (store, None)

            stop = "systemctl stop raftkit"
            report = f"raftkit recover raftkit.toml --json > {machines.admin}/n1.json"
            machines.read(typed("n1", stop, report) + typed("", "raftkit kv put newest 1") + typed("n2", stop))
            machines.read(typed("", 'test "$(raftkit recover --choose n1.json)" = n3'))
            machines.read(LOST_MAJORITY.replace("on n4", "on n3"))
            machines.read(typed("", "raftkit --timeout 30s kv get newest"))
    finally:
        server.stop()
