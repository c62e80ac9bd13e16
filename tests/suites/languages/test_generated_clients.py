"""Clients that were generated from ``/openapi.json`` work across a killed leader and a restore."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request, urlopen

import catalogue
import pytest
from on_ports import OnPorts

from raftkit_core.admin.tokens import new_token, write_private
from repository.docs.stand_ins import wait_until

pytestmark = [pytest.mark.languages, pytest.mark.timeout(600)]
HERE = Path(__file__).parent
DOCS = HERE.parents[2] / "docs"
PAGE = (DOCS / "guides/other-languages.md").read_text()
MACHINES = {"keys": "kv", "class": "import:catalogue:Catalogue"}
RAFTKIT = f"{shlex.quote(sys.executable)} -m raftkit_cli --timeout 30s"


def takes_an_address(schema, named):
    text = json.dumps(schema)
    inner = {name: each for name, each in named.items() if f'/{name}"' in text}
    rest = {name: each for name, each in named.items() if name not in inner}
    return '"peer"' in text or '"seed"' in text or any(takes_an_address(each, rest) for each in inner.values())


class Site(ExitStack):
    def __init__(self, folder, kind):
        super().__init__()
        self.folder = folder
        self.kind = kind
        self.layout = OnPorts(folder, 3, "initial_cluster", lambda _: {"state_machine": MACHINES[kind]})
        for path in map(self.layout.file, self.layout.ids):
            path.write_text(path.read_text() + '[security]\ntokens = "tokens"\ninsecure = true\n')
        self.admin = new_token(folder / "tokens", "ops", "admin")
        write_private(folder / "ops.token", self.admin)
        self.environment = os.environ | {
            "TOKEN": new_token(folder / "tokens", "app", "write"),
            "NODES": ",".join(self.layout.urls.values()),
            "RAFTKIT_ENDPOINTS": ",".join(self.layout.urls.values()),
            "RAFTKIT_TOKEN_FILE": "ops.token",
        }
        shutil.copy(catalogue.__file__, folder)

    def spawn(self, line, **options):
        process = subprocess.Popen(shlex.split(line), cwd=self.folder, env=self.environment, text=True, **options)
        self.callback(self.enter_context(process).kill)
        return process

    def run(self, line):
        process = self.spawn(line, stdout=subprocess.PIPE)
        output = process.communicate(timeout=500)[0]
        assert process.returncode == 0, output
        return output

    def start(self):
        self.nodes = {name: self.spawn(f"{RAFTKIT} node run -c {name}.toml") for name in self.layout.ids}
        wait_until(lambda: self.spawn(f"{RAFTKIT} -e {self.layout.address('n1')} health").wait() == 0)

    def kill_leader(self):
        self.nodes[self.get("/v1/leader")["data"]["leader"]].kill()

    def restore(self):
        for name, process in self.nodes.items():
            process.kill()
            process.wait()
            shutil.rmtree(self.folder / name)
        self.run(f"{RAFTKIT} snapshot restore saved -c n1.toml --yes")
        self.start()

    def get(self, path):
        headers = {"Authorization": f"Bearer {self.environment['TOKEN']}"}
        with urlopen(Request(self.layout.address("n1") + path, headers=headers), timeout=30) as response:
            return json.load(response)


@pytest.fixture(params=MACHINES)
def site(request, tmp_path):
    with Site(tmp_path, request.param) as site:
        site.start()
        (tmp_path / "openapi.json").write_text(json.dumps(site.get("/openapi.json")))
        yield site


def generate(site):
    """Return the commands that run both programs."""
    shutil.copytree(DOCS / "examples/typescript", site.folder, dirs_exist_ok=True)
    for source, target in ("rounds.ts", "main.ts"), (f"{site.kind}.ts", "work.ts"), ("rounds.py", "main.py"):
        shutil.copy(HERE / source, site.folder / target)
    for line in PAGE.splitlines():
        if line.startswith(("npm ", "npx ")):
            site.run(line)
    with_tool = "uv tool run --quiet --from openapi-python-client"
    site.run(f"{with_tool} openapi-python-client generate --path openapi.json --meta none --output-path made")
    return "node main.js", f"{with_tool} python main.py {site.kind}"


def test_the_page_shows_the_code_that_runs():
    blocks = [each.partition("```")[0] for each in PAGE.split("```typescript\n")[1:]]
    assert len(blocks) == 3
    assert (DOCS / "examples/typescript/app.ts").read_text().endswith("\n".join(blocks))


def test_both_clients_survive_a_killed_leader_and_a_restore(site):
    programs = [site.spawn(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for line in generate(site)]
    tokens = [2**32]

    def do_round(name, count, *, is_new_session=False):
        for program in programs:
            print(name, file=program.stdin, flush=True)
        found = [json.loads(program.stdout.readline()) for program in programs]
        assert [(counted, is_new) for counted, _, is_new in found] == [(count, is_new_session)] * 2
        tokens.extend(sorted(token for _, token, _ in found))

    do_round("first", 1)
    site.run(f"{RAFTKIT} snapshot save saved")
    site.kill_leader()
    do_round("lost", 2)
    site.restore()
    do_round("restored", 2, is_new_session=True)
    assert tokens == sorted(set(tokens))


def test_generated_requests_get_documented_responses(site):
    """A node would dial a generated address, and a stream has no end, so those routes are left out."""
    document = site.get("/openapi.json")
    named = document["components"]["schemas"]
    document["paths"] = {
        path: {verb: each for verb, each in verbs.items() if not takes_an_address(each.get("requestBody"), named)}
        for path, verbs in document["paths"].items()
        if path not in ("/v1/watch", "/v1/ws", "/v1/state/changes")
    }
    document["paths"].pop("/v1/queries/odd", None)  # on purpose, JSON cannot hold its result
    assert not any("post" in document["paths"][f"/v1/{path}"] for path in ("discover", "initialize", "members"))
    for operation in (each for verbs in document["paths"].values() for each in verbs.values()):
        # With a random group, no request would reach its handler.
        operation["parameters"] = [each for each in operation["parameters"] if each["name"] != "Raftkit-Group"]
        for each in operation["parameters"]:
            each["schema"] |= {"maximum": 100} if each["name"] == "wait_ms" else {}
    (site.folder / "chosen.json").write_text(json.dumps(document))
    (site.folder / "schemathesis.toml").write_text(
        '[checks.not_a_server_error]\nexpected-statuses = ["2xx", "4xx", 503, 504]\n'
    )
    site.run(
        f"uv tool run --quiet schemathesis run chosen.json --url {site.layout.address('n1')} --seed 1"
        f" -H 'Authorization: Bearer {site.admin}' --max-examples 10 --phases examples,fuzzing"
        " --checks not_a_server_error,content_type_conformance,response_schema_conformance"
        " --suppress-health-check all --request-timeout 70"
    )
    assert all(process.poll() is None for process in site.nodes.values())
