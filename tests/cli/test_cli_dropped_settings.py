"""A command that takes settings from a file copies each security setting of the reference, or names it."""

import os
import re
import tomllib
from pathlib import Path

import pytest

from raftkit_cli.cluster.layout import ClusterFolder, default_dir
from raftkit_cli.cluster.serving import Served
from raftkit_cli.subcommands import local
from raftkit_core.testing.ports import free_ports

REFERENCE = (Path(__file__).parents[2] / "docs/reference/configuration.md").read_text(encoding="utf-8")
SETTINGS = [
    (section, key)
    for section, keys in re.findall(r"^\| `\[(\w+)\]` ([^|]+) \|", REFERENCE, re.MULTILINE)
    for key in re.findall(r"\w+", keys)
]
URL_OPTIONS = re.findall(
    r"`(\w+)",
    "".join(re.findall(r"^\| `[^|]+", re.split(r"\n## ", REFERENCE.partition("## The network URL")[2])[0], re.M)),
)
VALUES = {
    "autopilot": "true",
    **dict.fromkeys(("join", "services", "allowed_hosts", "disable", "endpoints"), '["other"]'),
    **dict.fromkeys(("rejoin_after_damage", "insecure", "retry_writes"), "true"),
    "tags": '{ zone = "b" }',
    "initial_cluster": '{ n1 = "http://127.0.0.1:1" }',
    "peer_networks": '["127.0.0.0/24"]',
    "allow": '["core", "http"]',
}


def setting(section, key):
    value = VALUES.get(key, '"other"')
    return f"[{section}]\n{key} = {value}\n"


def test_the_reference_is_understood():
    assert {("security", "peer_networks"), ("security", "clients_key"), ("plugins", "allow")} < set(SETTINGS)
    assert {"clients", "advertise_clients", "insecure"} < set(URL_OPTIONS)


@pytest.fixture
def join(raftkit):
    """Add a node beside folders with these settings; return its settings and the warnings."""

    def joining(*texts):
        for number, text in enumerate(texts, 1):
            Path(f"n{number}").mkdir()
            Path(f"n{number}/raftkit.toml").write_text(text)
        done = raftkit("node", "init", "new=127.0.0.4", "--join", "--quiet")
        assert done.exit_code == 0, done.stderr
        return tomllib.loads(Path("new/raftkit.toml").read_text()), done.stderr

    return joining


@pytest.mark.slow
@pytest.mark.parametrize(("section", "key"), [each for each in SETTINGS if each[0] in ("security", "plugins")])
@pytest.mark.thorough(keep_one_in=2)
def test_an_added_node_gets_each_security_setting_or_a_warning(join, section, key):
    added, warnings = join(setting(section, key))
    is_copied = added.get(section, {}).get(key) == tomllib.loads(setting(section, key))[section][key]
    assert is_copied == (key in ("allowed_hosts", "peer_networks", "allow", "disable"))
    assert is_copied != (f"[{section}] {key} of n1 is not copied" in warnings)


@pytest.mark.slow
def test_each_option_of_the_listener_that_an_added_node_lacks_is_named(join):
    _, warnings = join(f'[network]\nurl = "https://*:7401?{"&".join(f"{name}=1" for name in URL_OPTIONS)}"')
    assert re.findall(r"the option (\w+) in", warnings) == [name for name in URL_OPTIONS if name != "advertise"]


@pytest.mark.slow
def test_an_added_node_gets_a_restriction_that_only_some_folders_have(join):
    added, warnings = join(setting("security", "allowed_hosts"), setting("security", "peer_networks"), "damaged")
    assert (added["security"]["allowed_hosts"], added["security"]["peer_networks"]) == (["other"], ["127.0.0.0/24"])
    assert "check [security] in the new raftkit.toml: it differs from n1, n2" in warnings
    assert "may lack settings of n3" in warnings


@pytest.fixture
def up(raftkit, monkeypatch):
    """Run ``local up -c`` without processes; return its warnings."""
    monkeypatch.setattr(ClusterFolder, "start", lambda folder, node, tied: folder.save())
    monkeypatch.setattr(local, "wait_until_served", lambda *_, **__: Served("n1", 1, has_keys=True))

    def starting(path):
        done = raftkit("local", "up", "--nodes", "1", "--base-port", str(*free_ports(1)), "-qc", path, endpoint=None)
        assert done.exit_code == 0, done.stderr
        return done.stderr

    return starting


@pytest.mark.slow
@pytest.mark.parametrize(("section", "key"), SETTINGS)
def test_a_local_cluster_starts_and_names_each_setting_that_it_leaves_out(up, section, key):
    Path("node.toml").write_text(setting(section, key) + "[raft]\npre_vote = false")
    warnings = up("node.toml")
    assert f"and not: [{section}] {key}\n" in warnings
    assert ("no TLS and no tokens" in warnings) == (section == "security")
    assert ClusterFolder.load(default_dir()).cluster.raft == {"pre_vote": False}


def test_a_local_cluster_that_gets_all_settings_gives_no_warning(up):
    Path("node.toml").write_text("[security]\n[raft]\npre_vote = false")
    assert up("node.toml") == ""


@pytest.mark.needs("/proc")
def test_settings_from_a_pipe_are_named_too(up):
    reader, writer = os.pipe()
    os.write(writer, setting("security", "tokens").encode())
    os.close(writer)
    with open(reader):
        assert "[security] tokens" in up(f"/dev/fd/{reader}")
