"""A cluster's secret on the command line: where it comes from, and where it must not go."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkit_core.admin.member_address import is_about_ca
from raftkit_core.testing.ports import free_ports
from raftkit_http.protocol.certificates import CERTIFICATE_HINTS, OTHER_SECRET

SECRET, OTHER, THIRD = "0123456789abcdef" * 2, "fedcba9876543210" * 2, "0f" * 16


@pytest.fixture(autouse=True)
def _files(_own_folders):
    for name, text in ("secret", SECRET), ("third", THIRD), ("token", "t"), ("ca.pem", ""):
        Path(name).write_text(text + "\n")
        Path(name).chmod(0o600)


FILES = ("--token-file", "token", "--cacert", "ca.pem")
CHOICES = {
    "the-variable": ((), (), {"secret": (OTHER,)}),
    "a-flag-beats-it": ((), ("--secret-file", "third"), {"secret": (THIRD,)}),
    "it-beats-the-current-context": (("--secret-file", "secret"), (), {"secret": (OTHER,)}),
    "and-that-context's-files": (FILES, (), {"secret": (OTHER,)}),
    "a-named-context-beats-it": (("--secret-file", "secret"), ("--context", "prod"), {"secret": (SECRET,)}),
    "also-with-files": (FILES, ("--context", "prod"), {"token": "t", "ca": "ca.pem"}),
    "but-not-without-any": ((), ("--context", "prod"), {"secret": (OTHER,)}),
    "a-flag-beats-that": (FILES, ("--context", "prod", "--secret-file", "third"), {"secret": (THIRD,)}),
    "a-token-goes-beside-it": ((), ("--token-file", "token"), {"secret": (OTHER,), "token": "t"}),
    "another-ca-gets-no-admin-token": (("--secret-file", "secret"), ("--cacert", "ca.pem"), {"ca": "ca.pem"}),
}


@pytest.mark.parametrize(("saved", "given", "options"), CHOICES.values(), ids=CHOICES)
def test_which_credentials_a_command_uses(saved, given, options, raftkit, cluster, monkeypatch):
    monkeypatch.setenv("RAFTKIT_SECRET", OTHER)
    raftkit.json("context", "set", "prod", *saved)
    raftkit.json(*given, "kv", "put", "key", "value", endpoint=None)
    used = {name: getattr(value, "name", value) for name, value in cluster.options[-1].items() if name != "timeout"}
    assert used == options


def test_a_node_with_another_secret_is_not_taken_for_stopped():
    assert is_about_ca(CERTIFICATE_HINTS[OTHER_SECRET])


def test_a_context_keeps_the_path_and_withholds_the_secret_from_other_nodes(raftkit, cluster):
    raftkit.json("context", "set", "prod", *FILES)
    raftkit.json("context", "set", "prod", "--secret-file", "secret")
    raftkit.json("context", "set", "prod", "--group", "east")
    (saved,) = raftkit.json("context", "list")["data"]["contexts"]
    assert (saved["secret_file"], saved["ca"], saved["token_file"]) == (str(Path("secret").absolute()), None, None)
    raftkit.json("kv", "put", "key", "value", endpoint=None)
    assert cluster.options[-1]["secret"] == (SECRET,)
    raftkit.json("kv", "put", "key", "value", endpoint="fake://elsewhere")
    assert "secret" not in cluster.options[-1]


@pytest.mark.parametrize(
    "words",
    [
        ("--secret-file", SECRET, "-e", "https://127.0.0.1:1", "status"),
        ("--secret-file", SECRET, "secret", "ca"),
        ("--secret-file", SECRET, "-e", "https://127.0.0.1:1", "context", "set", "prod"),
        ("node", "run", "--id", "n1", "--network", "https://127.0.0.1:0", "--secret-file", SECRET),
        ("config", "check", "node.toml"),
        ("-c", "node.toml", "status"),
    ],
)
@pytest.mark.slow
def test_a_secret_in_place_of_its_file_is_not_quoted(words, raftkit):
    Path("node.toml").write_text(
        f'[node]\nid = "n1"\n[network]\nurl = "https://127.0.0.1:1"\n[security]\nsecret_file = "{SECRET}"\n'
    )
    done = command(*words) if "run" in words else raftkit(*words, endpoint=None)
    assert "names no file" in done.stderr
    assert SECRET not in done.stdout + done.stderr


def test_the_variable_is_named_when_it_is_refused(raftkit, monkeypatch):
    monkeypatch.setenv("RAFTKIT_SECRET", SECRET)
    assert "is not https:// (the secret is from RAFTKIT_SECRET)" in raftkit("status", endpoint="127.0.0.1:1").stderr
    monkeypatch.setenv("RAFTKIT_SECRET", "hunter2")
    said = raftkit("status").stderr
    assert "RAFTKIT_SECRET has fewer than 32 characters" in said
    assert "hunter2" not in said


def test_without_a_secret_there_is_nothing_to_print(raftkit):
    assert "--secret-file" in raftkit.json("secret", "token", code=9)["error"]["hint"]


@pytest.mark.parametrize("what", ["ca", "token"])
def test_a_secret_as_an_argument_is_not_quoted(what, raftkit):
    done = raftkit("secret", what, SECRET, "--secret-file", "third")
    assert "takes no argument" in done.stderr
    assert SECRET not in done.stdout + done.stderr


def test_a_secret_in_the_settings_leads_to_its_file_and_not_to_insecure(raftkit):
    Path("node.toml").write_text(f'[security]\nsecret = "{SECRET}"\n')
    said = raftkit("config", "check", "node.toml", endpoint=None).stderr
    assert ("secret_file" in said, "insecure" in said, SECRET in said) == (True, False, False)


RAFTKIT = (sys.executable, "-m", "raftkit_cli")


def command(*words, secret="", stdin=None):
    environment = os.environ | {"RAFTKIT_SECRET": secret}
    return subprocess.run([*RAFTKIT, *words], env=environment, input=stdin, capture_output=True, text=True, timeout=90)


def output(*words, **options):
    done = command(*words, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.process
@pytest.mark.timeout(180)
def test_three_nodes_commands_and_curl_need_only_the_secret():
    if shutil.which("curl") is None:
        pytest.skip("needs curl")
    urls = [f"https://127.0.0.1:{port}" for port in free_ports(3)]
    Path("n3.toml").write_text(f'[node]\nid = "n3"\n[network]\nurl = "{urls[2]}"\n[security]\nsecret_file = "secret"\n')
    starts = [
        (SECRET, "--id", "n1", "--network", urls[0]),
        (OTHER, "--id", "n2", "--network", urls[1], "--secret-file", "secret"),
        (OTHER, "-c", "n3.toml"),
    ]
    with ExitStack() as stack, open("nodes.log", "w") as log:
        for secret, *words in starts:
            run = [*RAFTKIT, "-vv", "node", "run", *words, "--join", ",".join(urls)]
            node = subprocess.Popen(run, env=os.environ | {"RAFTKIT_SECRET": secret}, stdout=log, stderr=log)
            stack.enter_context(node)
            stack.callback(node.terminate)
        output("cluster", "init", "--discover", ",".join(urls), "--expect", "3", secret=SECRET)
        output("-e", urls[0], "--secret-file", "/dev/stdin", "kv", "put", "key", "value", stdin=SECRET)
        assert output("-c", "n3.toml", "kv", "get", "key", secret=OTHER).strip() == "value"
        output("config", "check", "n3.toml")
        output("node", "rejoin", "-c", "n3.toml", "--dry-run")
        assert "the secrets may differ" in command("-e", urls[0], "status", secret=OTHER).stderr
        assert "RAFTKIT_SECRET or --secret-file" in command("-e", urls[0], "status").stderr

        Path("ca.pem").write_text(output("secret", "ca", secret=SECRET))
        beside = command("-e", urls[0], "--cacert", "ca.pem", "status", secret=SECRET)
        assert "RAFTKIT_SECRET is not used beside the CA ca.pem" in beside.stderr
        token = output("secret", "token", secret=SECRET).strip()
        curl = ["curl", "-sS", "--fail", "--noproxy", "*", "--cacert", "ca.pem"]
        assert b"Access token" in subprocess.check_output([*curl, f"{urls[0]}/ui"])
        assert subprocess.run([*curl, f"{urls[0]}/v1/status"], capture_output=True).returncode == 22
        status = subprocess.check_output([*curl, "-H", f"Authorization: Bearer {token}", f"{urls[0]}/v1/status"])
        assert b'"n1"' in status
    written = [path for path in Path("..").rglob("*") if path.is_file() and path.name != "secret"]
    assert len(written) > 10
    for text in SECRET, token, "PRIVATE KEY":
        assert not [path for path in written if text.encode() in path.read_bytes()]


@pytest.mark.process
@pytest.mark.timeout(180)
def test_a_recovery_asks_the_peers_with_the_secret_of_the_flag():
    urls = [f"https://127.0.0.1:{port}" for port in free_ports(2)]
    with ExitStack() as stack, open("nodes.log", "w") as log:
        for name, url in zip(("n1", "n2"), urls, strict=True):
            Path(f"{name}.toml").write_text(f'[node]\nid = "{name}"\n[network]\nurl = "{url}"\n')
            run = [*RAFTKIT, "node", "run", "-c", f"{name}.toml", "--secret-file", "secret"]
            node = stack.enter_context(subprocess.Popen(run, stdout=log, stderr=log))
            stack.callback(node.terminate)
        output("cluster", "init", "--discover", ",".join(urls), "--expect", "2", secret=SECRET)
        output("-e", urls[0], "kv", "put", "key", "value", secret=SECRET)
        node.terminate()
        node.wait()
        done = command("recover", "n2.toml", "--secret-file", "secret", "--yes")
    assert "[SPLIT]" in done.stderr, done.stderr


@pytest.mark.process
def test_a_local_cluster_ignores_the_variable():
    try:
        output("local", "up", "--nodes", "1", "--base-port", str(free_ports(1)[0]), secret=SECRET)
        output("kv", "put", "key", "value", secret=SECRET)
    finally:
        command("local", "down")
