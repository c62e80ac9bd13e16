"""Follows the pages about operating three machines step by step, as a reader would."""

import os
import re
from pathlib import Path

import pytest

from redis_storage.redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer
from repository.docs.machines import Machines, NetworkedMachines, commands, section, without
from repository.docs.stand_ins import wait_until
from suites.faults.namespaces import Namespaces, why_not

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

WRITE_FOLDERS, START_NODES, CHECK = re.split(r"\n[23]\. ", section("operate/deploy.md", "Set up"))
CLASS_OPTION = "--state-machine import:boxoffice.office:Office"
"""Without it, the nodes run the key-value store. test_docs_tutorial.py deploys the class."""
BOOTSTRAP = section("operate/members.md", "Bootstrap with seeds")
REPLACE_DATA = section("operate/members.md", "Replace a node's data").partition("The node has forgotten")[0]
WAIT_FOR_AUTOPILOT = "Then:\n\n```console\n$ raftkit autopilot show --wait 2m --node n3\n```\n\n"
STOP_ALL = "On each machine:\n\n```console\n$ systemctl stop raftkit\n```\n\n"
LOST_MAJORITY = section("operate/backup.md", "A lost majority").replace("2. Stop all survivors.", STOP_ALL)
PAGES = {
    # test_docs_tutorial.py makes the copy, which is of the tutorial's cluster.
    "backup": without("operate/backup.md", "Copy production to a laptop", "A lost majority"),
    # test_docs_console.py sets the priority, on a local cluster. The survivor is the node that this page adds.
    "members": without("operate/members.md", "Autopilot", "Leader priority") + LOST_MAJORITY,
    # test_docs_tutorial.py stops the node, because it also compares the verdicts.
    "monitoring": without("operate/monitoring.md", "Test an alert"),
    # test_cli_tls_setups.py turns on TLS, in a cluster that lacks it.
    "security": without("operate/security.md", "Turn on TLS"),
    "upgrade": section("operate/upgrade.md"),
}


def set_up(machines: Machines) -> None:
    machines.read(WRITE_FOLDERS.replace(CLASS_OPTION, "") + START_NODES)
    wait_until(lambda: machines.run("raftkit health").returncode == 0)
    machines.read(CHECK)


def test_three_machines_are_set_up_and_restarted(tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        set_up(machines)
        assert machines.run("raftkit kv put greeting hello").returncode == 0
        machines.read(section("operate/deploy.md", "Change a setting, restart"))
        assert machines.run("raftkit --timeout 30s kv get greeting").stdout.strip() == "hello"


@pytest.mark.parametrize("page", PAGES)
def test_the_commands_of_the_page_work(page: str, tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        if os.geteuid() == 0 and page in ("backup", "members"):
            machines.environment["SERVICE_USER"] = "54321"
        set_up(machines)
        machines.read(PAGES[page])


@pytest.mark.parametrize(
    ("families", "host"), [((4,), "n{}.corp.test"), ((4, 6), "n{}.corp.test."), ((6,), "fd00:87::{}")], ids=str
)
def test_machines_are_set_up_in_each_kind_of_network(families, host, tmp_path):
    if reason := why_not(drops=False):
        pytest.skip(reason)
    with (
        Namespaces(["n1", "n2", "n3"], drops=False) as network,
        NetworkedMachines(tmp_path, network, families, host) as machines,
    ):

        def served():
            return tuple(
                n for n in families if not machines.run(f"curl -sk{n} https://n1.corp.test:7401/v1").returncode
            )

        if len(families) == 2:
            hosts = tmp_path / "hosts"
            hosts.write_text(re.sub(r"\S+\.test", r"\g<0> \g<0>.", hosts.read_text()))
        set_up(machines)
        assert served() == families
        assert "will refuse" not in machines.logs()
        file = machines.homes["n1"] / "raftkit.toml"
        settings = file.read_text()
        for family, wildcard in {4: "0.0.0.0", 6: "[::]"}.items() if len(families) == 2 else ():
            file.write_text(settings.replace("//*:", f"//{wildcard}:"))
            machines.run("systemctl restart raftkit", "n1")
            assert served() == (family,), "as before there was a star"


def test_a_stolen_key_is_shut_out(tmp_path):
    procedure = section("operate/security.md", "Shut out a stolen key")
    *_, (attempt, _) = commands(procedure)
    with Machines(tmp_path) as machines:
        set_up(machines)
        assert "refused" not in machines.run(attempt.replace("old-", "")).stdout
        machines.read(section("operate/security.md", "Replace the CA") + procedure)
        wait_until(lambda: "refused" in machines.run(attempt).stdout)  # the node reads its files every few seconds
        assert re.fullmatch(r"curl: \((35|52|55|56)\) .*\nrefused\n", machines.run(attempt).stdout)
        assert "refused" not in machines.run(attempt.replace("old-", "")).stdout


def test_autopilot_adds_a_standby_and_takes_back_an_emptied_node(tmp_path: Path) -> None:
    with Machines(tmp_path) as machines:
        machines.read(WRITE_FOLDERS.replace(CLASS_OPTION, "--autopilot") + START_NODES)
        machines.read(section("operate/members.md", "Autopilot") + REPLACE_DATA + WAIT_FOR_AUTOPILOT)


@pytest.mark.skipif(not BINARIES, reason=NO_SERVER)
def test_with_redis_a_nodes_data_is_replaced_and_a_lost_majority_recovered(tmp_path: Path) -> None:
    def typed(place: str, *lines: str) -> str:
        return f"On {place}:\n\n```console\n" + "".join(f"$ {line}\n" for line in lines) + "```\n\n"

    (tmp_path / "redis").mkdir()
    server = RedisServer(next(iter(BINARIES.values())), tmp_path / "redis", dict(STRICT))
    server.start()
    try:
        with Machines(tmp_path) as machines:
            machines.read(WRITE_FOLDERS.replace(CLASS_OPTION, "--autopilot"))
            where = f"127.0.0.1:{server.port}/0"
            for node in ("n1", "n2", "n3"):
                file = machines.admin / node / "raftkit.toml"
                settings = file.read_text().replace("segments:log", f"redis://{where}")
                file.write_text(f'{settings}[state_machine]\nname = "redis-kv://{where}"\n')
            machines.read(START_NODES + BOOTSTRAP + CHECK)
            store = server.command("HGET", "{raftkit:default/default/n3}:meta", "identity")
            machines.read(typed("n3", "systemctl stop raftkit") + REPLACE_DATA)
            machines.read(typed("n3", "systemctl start raftkit") + WAIT_FOR_AUTOPILOT)
            assert server.command("HGET", "{raftkit:default/default/n3}:meta", "identity") not in (store, None)

            stop = "systemctl stop raftkit"
            report = f"raftkit recover raftkit.toml --json > {machines.admin}/n1.json"
            machines.read(typed("n1", stop) + typed("", "raftkit kv put newest 1") + typed("n2", stop))
            machines.read(typed("n1", report))
            machines.read(typed("", 'test "$(raftkit recover --choose n1.json)" = n3'))
            machines.read(LOST_MAJORITY.replace("on n4", "on n3"))
            machines.read(typed("", "raftkit --timeout 30s kv get newest"))
    finally:
        server.stop()
