"""Plugins on the command line: their subcommands, and their state machines in local clusters and checks."""

import os
import subprocess
import sys
from pathlib import Path

import click
import msgspec
import pytest

from raftkit_cli.cluster.layout import ClusterFolder, LocalCluster
from raftkit_cli.demo.report import Report
from raftkit_cli.demo.samples import SampleWriter
from raftkit_cli.plugin_api import CommandLine
from raftkit_core import hookimpl
from raftkit_core.errors import CommandRejected, OutcomeUnknown
from raftkit_core.state_machine.simple import SimpleStateMachine


class Total(msgspec.Struct):
    pass


class Tally(SimpleStateMachine):
    name, command_type, result_type, state_type, query_type = "tally/1", int, int, int, Total
    total = 0

    def apply(self, command):
        if command < 0:
            raise CommandRejected("a tally only grows")
        self.total += command
        return self.total

    def query(self, query):
        return self.total

    def get_state(self):
        return self.total

    def set_state(self, state):
        self.total = state


class TallyPlugin:
    @hookimpl
    def raftkit_register_state_machine(self, registry):
        registry.add("tally", lambda context: Tally())

    @hookimpl(optionalhook=True)
    def raftkit_register_commands(self, cli):
        group = click.Group("tally", help="Count on the cluster.")
        cli.add_command(group)  # before it has its subcommands

        @group.command()
        @click.option("--by", type=int, default=1)
        def add(by):
            line = CommandLine()
            line.confirm("Add?")
            line.note(f"json={line.as_json} verbosity={line.verbosity}")
            line.with_client(lambda client: client.write(by), changes="the addition")
            total = line.with_client(lambda client: client.read({}))
            line.print_result(
                {"total": total, "raw": b"\xff"}, lambda: line.print_table(["A\n", "B"], [[total, "\x1b"]])
            )


@pytest.fixture
def raftkit(raftkit):
    raftkit.plugins = (*raftkit.plugins, TallyPlugin())
    return raftkit


@pytest.mark.slow
def test_a_plugins_subcommand_gets_the_selected_cluster_and_the_shared_options(raftkit, serving):
    with serving(Tally) as url:
        assert raftkit.json("tally", "add", endpoint=url, code=2)["error"]["code"] == "CONFIRMATION_REQUIRED"
        as_text = raftkit("tally", "add", "--by", "4", "--yes", "-vv", "-e", url, endpoint=None)
        assert (as_text.stdout, as_text.stderr) == ("A\\n  B\n4    \\x1b\n", "json=False verbosity=2\n")
        document = raftkit.json("tally", "add", "--yes", endpoint=url)
        assert (document["schema"], document["data"]) == ("raftkit.tally.add/1", {"total": 5, "raw": "/w=="})
        refused = raftkit.json("tally", "add", "--by=-1", "--yes", endpoint=url, code=8)
        assert (refused["schema"], refused["error"]["message"]) == ("raftkit.tally.add/1", "a tally only grows")


def test_the_help_lists_a_plugins_subcommand_and_survives_broken_settings(raftkit):
    assert "Commands of plugins:\n  tally      Count on the cluster." in raftkit("--help").stdout
    Path("raftkit.toml").write_text("[no toml")
    assert raftkit("--help").exit_code == 0


@pytest.mark.slow
@pytest.mark.thorough
def test_the_help_finds_an_installed_plugin(tmp_path):
    info = tmp_path / "shout-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: shout\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[raftkit]\nshout = shout\n")
    (tmp_path / "shout.py").write_text(
        "import click, raftkit_core\n"
        "@raftkit_core.hookimpl(optionalhook=True)\n"
        "def raftkit_register_commands(cli): cli.add_command(click.Command('shout', help='Say it louder.'))\n"
    )
    command = [sys.executable, "-m", "raftkit_cli", "--help"]
    assert "shout      Say it louder." in subprocess.check_output(
        command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, text=True
    )


def test_check_linearizable_refuses_a_machine_without_keys_before_it_records(raftkit, serving):
    with serving(Tally) as url:
        refused = raftkit("check", "linearizable", "--duration", "1h", endpoint=url)
    assert refused.exit_code == 3
    assert "tally/1, which has no keys" in refused.stderr
    assert "Recording" not in refused.stderr


@pytest.mark.parametrize("words", [("local", "up"), ("demo",)])
def test_an_unknown_state_machine_is_refused_before_a_node_starts(raftkit, words, tmp_path):
    error = raftkit.json(*words, "--state-machine", "taly", code=9)["error"]
    assert error["hint"] == "did you mean tally?"
    assert not (tmp_path / "local").exists()


@pytest.mark.parametrize(
    ("content", "message"), [(None, "has no keys"), (b"\n", "no commands"), (b"1\n{", "line 2"), (b"\xff", "be read")]
)
def test_the_demo_needs_good_commands_for_a_machine_without_keys(raftkit, content, message):
    Path("commands").write_bytes(content or b"")
    given = () if content is None else ("--commands", "commands")
    assert message in raftkit.json("demo", "--state-machine", "tally", *given, code=2)["error"]["message"]


@pytest.mark.virtual_time
async def test_the_demo_takes_a_refusal_as_a_result_and_repeats_a_command_of_unknown_outcome():
    sent, failures = [], [None, CommandRejected("no"), OutcomeUnknown("lost"), None]

    class Client:
        async def write(self, command):
            sent.append(command)
            if failure := failures.pop(0):
                raise failure

    report = Report(nodes=3, storage="sqlite:", network="http:")
    writer = SampleWriter(Client(), report, lambda: None, ["a", "b"])
    for number in range(3):
        await writer.write(number)
    assert (sent, report.acknowledged, report.unknown) == (["a", "b", "a", "a"], 3, 1)


def test_a_local_cluster_keeps_its_state_machine_and_where_it_is_imported_from(raftkit, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", "app")
    machine = "import:app:make?file={id}"
    plan = LocalCluster.plan(cluster="c", count=1, ports=[1], storage="sqlite:a", network="http", state_machine=machine)
    ClusterFolder(tmp_path / "local", plan).save()
    folder = ClusterFolder.load(tmp_path / "local")
    assert folder.cluster.python_path == [str(Path.cwd() / "app")]
    assert "import:app:make?file=n1" in folder.arguments(plan.nodes[0])
    error = raftkit.json("local", "up", "--state-machine", "kv", code=9)["error"]
    assert f"has --state-machine {machine}, not kv" in error["message"]
