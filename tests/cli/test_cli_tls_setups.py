"""Operators bring a CA of their own, and turn on TLS in a cluster that has data."""

import asyncio
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from textwrap import indent

import pytest

from raftkit_core import open_raft
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

pytestmark = pytest.mark.slow

NAMES = ("n1", "n2", "n3")
PAGE = Path(__file__).parents[2] / "docs/operate/security.md"


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
@pytest.mark.parametrize(
    ("kind", "key_id"), [("rsa:2048", "hash"), ("ed25519", "hash"), ("ed448", "hash"), ("rsa:2048", "0A:0B:0C")]
)
@pytest.mark.thorough
def test_three_nodes_and_a_client_run_with_certificates_of_an_existing_ca(raftkit, kind, key_id):
    async def write():
        async with AsyncExitStack() as stack:
            for name in NAMES:
                await stack.enter_async_context(open_raft(config_file=f"{name}/raftkit.toml"))
            urls = [f"https://127.0.0.1:{port}" for port in ports]
            client = Client(urls, ca="certs/ca.pem", token_file="tls.token", timeout=30)
            return (await (await stack.enter_async_context(client)).kv_put("a", b"1")).revision

    Path("certs").mkdir()
    Path("openssl.cnf").write_text(
        "[req]\ndistinguished_name = name\nx509_extensions = ca\n[name]\n[ca]\nbasicConstraints = critical,CA:true\n"
        f"keyUsage = keyCertSign\nsubjectKeyIdentifier = {key_id}\nauthorityKeyIdentifier = keyid\n"
    )
    making = f"openssl req -x509 -config openssl.cnf -newkey {kind} -nodes -subj /CN=own -keyout certs/ca.key"
    subprocess.run([*making.split(), "-out", "certs/ca.pem"], check=True, capture_output=True)
    Path("certs/ca.key").write_text(indent(Path("certs/ca.key").read_text(), "    "))
    ports = free_ports(3)
    members = (f"{name}=127.0.0.1:{port}" for name, port in zip(NAMES, ports, strict=True))
    raftkit.json("node", "init", *members, endpoint=None)
    raftkit.json("certs", "dev", "n4", endpoint=None)
    raftkit.json("token", "new", "tls", "--role", "write", endpoint=None)
    for name in NAMES:
        shutil.copy("tokens", f"{name}/tokens")
    assert asyncio.run(write()) > 0


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
@pytest.mark.parametrize(("kind", "code"), [("rsa:2048", 0), ("rsa-pss", 9)])
@pytest.mark.thorough(unless="rsa:2048-0")
def test_an_unusual_ca_signs_or_is_refused_by_name(raftkit, kind, code):
    Path("certs").mkdir()
    making = f"openssl req -x509 -newkey {kind} -nodes -subj /CN=own -keyout certs/ca.key -out certs/ca.pem -addext"
    unreadable = "nameConstraints=excluded;IP:192.168.1.1/255.255.255.0"  # for the package cryptography
    subprocess.run([*making.split(), unreadable], check=True, capture_output=True)
    done = raftkit("certs", "dev", "n1", endpoint=None)
    assert (done.exit_code, "RSA-PSS" in done.stderr) == (code, bool(code))
    if not code:
        subprocess.run(["openssl", "verify", "-CAfile", "certs/ca.pem", "certs/n1.pem"], check=True)


class Nodes(ExitStack):
    def __init__(self, names=NAMES):
        super().__init__()
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.running = {}

    def url(self, name, scheme):
        return f"{scheme}://127.0.0.1:{self.ports[name]}"

    def start(self, name, scheme):
        members = ", ".join(f'{each} = "{self.url(each, scheme)}"' for each in self.ports)
        files = f'ca = "certs/ca.pem"\ncert = "certs/{name}.pem"\nkey = "certs/{name}.key"\ntokens = "tokens"\n'
        Path(f"{name}.toml").write_text(
            f'[node]\nid = "{name}"\ndata_dir = "{name}"\n[network]\nurl = "{self.url(name, scheme)}"\n'
            f"[bootstrap]\ninitial_cluster = {{ {members} }}\n" + f"[security]\n{files}" * (scheme == "https")
        )
        with open(f"{name}.log", "w") as log:
            words = [sys.executable, "-m", "raftkit_cli", "node", "run", "-c", f"{name}.toml"]
            self.running[name] = self.enter_context(subprocess.Popen(words, stdout=log, stderr=log))
        self.callback(self.running[name].kill)

    def stop(self, name):
        self.running[name].terminate()
        assert self.running[name].wait(30) == 0


def soon(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, [path.read_text() for path in Path().glob("*.log")]
        time.sleep(0.1)


@pytest.mark.thorough
def test_a_cluster_with_data_turns_on_tls_as_the_manual_says(raftkit):
    section = PAGE.read_text().partition("## Turn on TLS")[2].partition("\n##")[0]
    for command in re.findall(r"\$ raftkit (.*)", section):
        raftkit.json(*shlex.split(re.sub(r"10\.0\.0\.\d", "127.0.0.1", command)), endpoint=None)
    access = ("--cacert", "certs/ca.pem", "--token-file", "ops.token")
    with Nodes() as nodes:
        plain, secured = nodes.url("n1", "http"), nodes.url("n1", "https")
        for name in NAMES:
            nodes.start(name, "http")
        soon(lambda: raftkit("kv", "put", "a", "1", endpoint=plain).exit_code == 0)
        soon(lambda: raftkit("health", endpoint=plain).exit_code == 0)

        nodes.stop("n3")  # node by node is refused, and nothing advises to give up data
        nodes.start("n3", "https")
        soon(lambda: "Turn on TLS" in Path("n3.log").read_text())
        assert "member rejoin" not in Path("n3.log").read_text()
        soon(lambda: raftkit("kv", "put", "b", "2", endpoint=plain).exit_code == 0)
        rejoin = ("member", "rejoin", "n3", "--url", nodes.url("n3", "https"), "--yes", *access)
        assert "Turn on TLS" in raftkit.json(*rejoin, code=9, endpoint=plain)["error"]["hint"]

        for name in NAMES:
            nodes.stop(name)
        for name in NAMES:
            nodes.start(name, "https")
        soon(lambda: raftkit("health", *access, endpoint=secured).exit_code == 0)
        assert raftkit.json("kv", "get", "b", *access, endpoint=secured)["data"]["value"] == "2"

        elsewhere = nodes.url("n3", "https").replace("127.0.0.1", "127.0.0.2")  # its certificate lacks that address
        nodes.stop("n3")
        nodes.url = lambda name, scheme, url=nodes.url: elsewhere if name == "n3" else url(name, scheme)
        if sys.platform == "linux":
            nodes.start("n3", "https")
            soon(lambda: " ready" in Path("n3.log").read_text())
            soon(lambda: raftkit("kv", "put", "c", "3", *access, endpoint=secured).exit_code == 0)
            done = raftkit("member", "rejoin", "n3", "--url", elsewhere, "--yes", *access, endpoint=secured)
            assert "keep its data" in done.stderr
            assert "raftkit certs dev ID --host" in done.stderr


@pytest.mark.thorough
def test_a_single_node_turns_on_tls(raftkit):
    raftkit.json("certs", "dev", "n1", endpoint=None)
    raftkit.json("token", "new", "ops", "--role", "admin", endpoint=None)
    access = ("--cacert", "certs/ca.pem", "--token-file", "ops.token")
    with Nodes(["n1"]) as nodes:
        plain, secured = nodes.url("n1", "http"), nodes.url("n1", "https")
        nodes.start("n1", "http")
        soon(lambda: raftkit("kv", "put", "a", "1", endpoint=plain).exit_code == 0)
        nodes.stop("n1")
        nodes.start("n1", "https")
        soon(lambda: raftkit("kv", "get", "a", *access, endpoint=secured).exit_code == 0)
        soon(lambda: secured in raftkit("member", "list", *access, endpoint=secured).stdout)
        assert "member rejoin" not in Path("n1.log").read_text()
        raftkit.json("member", "rejoin", "n1", "--url", secured, "--yes", *access, endpoint=secured)  # does no harm
        assert raftkit("kv", "get", "a", *access, endpoint=secured).stdout == "1"
