"""``raftkit node init``: a folder for each machine, with which a node can start as it is."""

import configparser
import os
import re
import shlex
import shutil
import signal
import subprocess
import zipfile
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.invocation.contexts import all_contexts
from raftkit_cli.node.settings import SHUTDOWN_LIMIT_S
from raftkit_core.admin.tokens import read_tokens
from raftkit_core.config_file import load_node_file
from raftkit_core.types.autopilot import LEAVE_SECONDS
from repository.docs.machines import write_own_wheels


@pytest.mark.slow
@pytest.mark.thorough
def test_each_machine_gets_a_folder_that_is_valid_without_a_warning(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1", "n2=n2.example:7500", "n3=[2001:db8::3]", "--cluster", "Zürich")
    for node_id in ("n1", "n2", "n3"):
        checked = raftkit.json("config", "check", f"{node_id}/raftkit.toml")["data"]
        assert checked["warnings"] == []
        file = load_node_file(f"{node_id}/raftkit.toml")
        assert (file.node_id, file.cluster) == (node_id, "Zürich")
        assert file.initial_cluster is not None
        assert [node.peer for node in file.initial_cluster.values()] == [
            "https://10.0.0.1:7401",
            "https://n2.example:7500",
            "https://[2001:db8::3]:7401",
        ]
        assert read_tokens(Path(node_id, "tokens")).find(Path("ops.token").read_text().strip()) is not None
        assert not Path(node_id, "ca.key").exists()
        assert Path(node_id, "node.key").stat().st_mode & 0o777 == 0o600


def test_the_unit_waits_for_ready_and_gives_a_node_time_to_close(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1", "--program", "/opt/raftkit/bin/raftkit")
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read("n1/raftkit.service")
    service = unit["Service"]
    assert service["Type"] == "notify"
    assert float(service["TimeoutStopSec"]) > LEAVE_SECONDS + SHUTDOWN_LIMIT_S
    assert service["ExecStart"] == "/opt/raftkit/bin/raftkit node run -c /var/lib/raftkit/raftkit.toml"


def _setting(name: str) -> str:
    return Path("n1/raftkit.service").read_text().partition(f"\n{name}=")[2].partition("\n")[0]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
@pytest.mark.parametrize("folder", ["bin", "my tools", "100%n $HOME;ü"])
@pytest.mark.thorough(unless="my tools")
def test_systemd_finds_the_programs_of_the_unit(raftkit: Any, folder: str) -> None:
    program = Path(folder, "raftkit").resolve()
    program.parent.mkdir()
    program.touch(0o755)
    raftkit("node", "init", "n1=10.0.0.1", "--program", str(program))
    done = subprocess.run(["systemd-analyze", "verify", "n1/raftkit.service"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "raftkit.service" not in done.stderr


@pytest.mark.parametrize("program", ["bin/raftkit", "-raftkit", "/opt/", "/it's/raftkit", "/a\\b", "/a\nUser=root"])
@pytest.mark.slow
def test_a_program_that_systemd_cannot_run_creates_no_files(raftkit: Any, program: str) -> None:
    assert "--program" in raftkit.json("node", "init", "n1=10.0.0.1", f"--program={program}", code=9)["error"]["hint"]
    assert not list(Path().iterdir())


@pytest.mark.skipif(os.name != "posix", reason="needs a shell")
@pytest.mark.slow
def test_a_reload_sends_sighup_with_nothing_but_a_shell(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1")
    # Under nohup, a child would inherit that the signal is ignored.
    with subprocess.Popen(["sleep", "60"], preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL)) as node:
        command = shlex.split(_setting("ExecReload").replace("${MAINPID}", str(node.pid)))
        assert command[0] == "/bin/sh"
        subprocess.run(command, env={"PATH": "/nowhere"}, check=True)
    assert node.returncode == -signal.SIGHUP


@pytest.mark.parametrize(("address", "granted"), [("10.0.0.1", ""), ("https://n1.example", "CAP_NET_BIND_SERVICE")])
@pytest.mark.slow
def test_the_service_may_listen_on_its_port(raftkit: Any, address: str, granted: str) -> None:
    raftkit("node", "init", f"n1={address}")
    assert _setting("AmbientCapabilities") == _setting("CapabilityBoundingSet") == granted


@pytest.mark.slow
@pytest.mark.thorough
def test_with_autopilot_all_known_nodes_are_seeds_and_none_begins_a_cluster(raftkit: Any) -> None:
    notes = raftkit("node", "init", "n1=10.0.0.1", "n2=10.0.0.2", "--autopilot").stderr
    assert "--expect 2" in notes
    assert "raftkit autopilot set --voters 3 --admit n1,n2" in notes
    raftkit.json("node", "init", "n3=10.0.0.3", "--join", "--autopilot")
    seeds = [f"https://10.0.0.{number}:7401" for number in (1, 2, 3)]
    for node_id, join in (("n1", seeds[:2]), ("n3", seeds)):
        settings = raftkit.json("config", "check", f"{node_id}/raftkit.toml")["data"]["settings"]
        values = {setting["key"]: setting["value"] for setting in settings}
        assert (values["node.join"], values["bootstrap.initial_cluster"]) == (join, None)


@pytest.mark.parametrize(
    ("words", "code", "reason"),
    [
        (["--join", "http://127.0.0.1:1", "--initial-cluster", "n1=http://127.0.0.1:2"], 9, "exclude each other"),
        (["--tag", "zone=b"], 9, "need join"),
        (["--join", "http://127.0.0.1:1", "--tag", "Zone=c"], 9, "reads is zone"),
        (["--join", ""], 9, "names no address"),
        (["--join", "http://127.0.0.1:1", "--tag", "zone"], 2, "NAME=VALUE"),
    ],
)
def test_contradictory_flags_for_joining_start_nothing(raftkit: Any, words: list[str], code: int, reason: str) -> None:
    assert reason in raftkit.json("node", "run", "--id", "n1", *words, code=code)["error"]["message"]
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="needs a shell")
@pytest.mark.parametrize("wheels", [True, False])
def test_the_install_script_enables_a_unit_that_runs_the_installed_program(raftkit: Any, wheels: bool) -> None:
    """Runs the script below a folder that stands in for /, with programs that only record their calls."""
    root = Path.cwd()
    raftkit("node", "init", "raftkit=10.0.0.1", "--out", "var/lib", "--program", f"{root}/R&D tools/own")
    for folder in ("bin", "R&D tools", "opt/raftkit/bin", "usr/local/bin", "etc/systemd/system"):
        Path(folder).mkdir(parents=True)
    if wheels:
        Path("var/lib/raftkit/dist").mkdir()
        Path("var/lib/raftkit/dist/raftkit_cli-1.whl").touch()
    for program in (
        "bin/python3",
        "bin/id",
        "bin/useradd",
        "bin/systemctl",
        "R&D tools/own",
        "opt/raftkit/bin/pip",
        "opt/raftkit/bin/raftkit",
    ):
        Path(program).write_text('#!/bin/sh\necho "${0##*/} $1" >>calls\n[ "${0##*/}" != id ]\n')
        Path(program).chmod(0o755)
    script = re.sub(r"(?<=[ =>])/(opt|usr|etc|var)/", rf"{root}/\1/", Path("var/lib/raftkit/install.sh").read_text())
    subprocess.run(["sh", "-c", script], env={"PATH": f"{root}/bin:{os.defpath}"}, check=True)
    installing = ["python3 -m", "pip install", "raftkit config"] if wheels else ["own config"]
    enabling = ["id raftkit", "useradd --system", "systemctl daemon-reload", "systemctl enable"]
    assert Path("var/lib/raftkit/calls").read_text().splitlines() == [*installing, *enabling]
    program = f"{root}/opt/raftkit/bin/raftkit" if wheels else f'"{root}/R&D tools/own"'
    assert f"\nExecStart={program} node run -c " in Path("etc/systemd/system/raftkit.service").read_text()


@pytest.mark.slow
def test_nothing_is_overwritten_and_no_second_cluster_begins_beside_the_first(raftkit: Any) -> None:
    raftkit("node", "init", "n1=10.0.0.1", "--cluster", "demo")
    ca, tokens = Path("certs/ca.pem").read_text(), Path("tokens").read_text()
    assert raftkit.json("node", "init", "n1=10.0.0.1", "--join", code=8)["error"]["code"] == "FILE_EXISTS"
    assert "--join" in raftkit.json("node", "init", "n4=10.0.0.4", code=9)["error"]["hint"]
    joined = raftkit("node", "init", "n4=10.0.0.4", "--join")
    assert "raftkit member add n4 https://10.0.0.4:7401 --voter" in joined.stderr
    file = load_node_file("n4/raftkit.toml")
    assert (file.cluster, file.initial_cluster) == ("demo", None)
    assert (Path("n4/ca.pem").read_text(), Path("n4/tokens").read_text()) == (ca, tokens)


@pytest.mark.parametrize("address", ["http://10.0.0.1", "10.0.0.1:port", "10.0.0.1/x", "u@10.0.0.1", "a b"])
def test_an_invalid_address_creates_no_files(raftkit: Any, address: str) -> None:
    assert raftkit.json("node", "init", f"n1={address}", code=9)["error"]["hint"]
    assert not list(Path().iterdir())


@pytest.mark.slow
def test_a_joining_node_that_conflicts_with_the_others_gets_a_warning(raftkit: Any) -> None:
    raftkit.json("node", "init", "n1=10.0.0.1")
    Path("stray").mkdir()
    Path("stray/raftkit.toml").write_text("[")
    warnings = raftkit("node", "init", "n2=10.0.0.2", "--join", "--cluster", "default", "-q").stderr.splitlines()
    assert [line.split(": ")[1] for line in warnings] == ["the new raftkit.toml may lack settings of stray"]
    assert "n3 has the address of n1" in raftkit("node", "init", "n3=10.0.0.1", "--join").stderr
    assert "will refuse 'prod'" in raftkit("node", "init", "n4=10.0.0.4", "--join", "--cluster", "prod").stderr


def test_a_joining_node_needs_the_folder_of_the_first_nodes(raftkit: Any) -> None:
    words = ("node", "init", "n5=10.0.0.5", "--join")
    assert "lacks the CA" in raftkit.json(*words, "--autopilot", code=9)["error"]["message"]
    assert not list(Path().iterdir())
    done = raftkit(*words)
    assert (done.exit_code, "a new CA was made" in done.stderr) == (0, True)


@pytest.mark.slow
def test_an_added_node_gets_the_class_and_the_shared_settings_of_its_cluster(raftkit: Any) -> None:
    raftkit.json("node", "init", "n1=10.0.0.1", "--autopilot", "--state-machine", "import:shop:Shop")
    first = Path("n1/raftkit.toml")
    node = '[node]\ngroup = "größe"\nservices = ["import:shop:Mailer"]\ntags = { zone = "a" }'
    more = '[raft]\nsnapshot_policy = "logs:100"\npre_vote = false\nhold_levels = true\n[plugins]\ndisable = ["redis"]'
    first.write_text(first.read_text().replace("[node]", node) + more, encoding="utf-8")
    done = raftkit("node", "init", "n4=10.0.0.4", "--join", "--autopilot")
    assert ("The state machine is import:shop:Shop." in done.stderr, "Warning" in done.stderr) == (True, False)
    added = load_node_file("n4/raftkit.toml")
    assert (added.state_machine, added.group, added.services) == ("import:shop:Shop", "größe", ["import:shop:Mailer"])
    assert added.raft == {key: load_node_file(first).raft[key] for key in ("snapshot_policy", "pre_vote")}
    assert (added.plugins_disable, added.tags) == (["redis"], {})


@pytest.mark.slow
def test_an_added_node_gets_a_class_that_only_some_folders_name_with_a_warning(raftkit: Any) -> None:
    raftkit.json("node", "init", "n1=10.0.0.1")
    raftkit.json("node", "init", "n2=10.0.0.2", "--join", "--state-machine", "import:shop:Shop")
    assert "it differs from n1\n" in raftkit("node", "init", "n3=10.0.0.3", "--join").stderr
    assert load_node_file("n3/raftkit.toml").state_machine == "import:shop:Shop"


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("shop.rules:Shop", "import:shop.rules:Shop"),
        ("shop.py:Shop", "import:MODULE:CLASS"),
        ("Shop", "import:MODULE:CLASS"),
        ("import:shop", "import:package.module:Name"),
        ("import:app/shop.py:Shop", "import:package.module:Name"),
        ("app/shop.py:Shop", "import:MODULE:CLASS"),
    ],
)
@pytest.mark.slow
def test_a_state_machine_that_no_node_could_run_creates_no_files(raftkit: Any, name: str, hint: str) -> None:
    before = set(Path().iterdir())
    assert hint in raftkit.json("node", "init", "n1=10.0.0.1", "--state-machine", name, code=9)["error"]["hint"]
    assert set(Path().iterdir()) == before


@pytest.mark.parametrize(("name", "warns"), [("kv", False), ("sqlite-kv:kv.db", False), ("rocks:data", True)])
@pytest.mark.slow
def test_a_state_machine_that_only_the_nodes_may_have_gets_a_warning(raftkit: Any, name: str, warns: bool) -> None:
    assert ("Warning" in raftkit("node", "init", "n1=10.0.0.1", "--state-machine", name).stderr) is warns


@pytest.mark.slow
def test_a_plugin_among_the_wheels_may_provide_any_name(raftkit: Any, with_wheels: tuple[str, ...]) -> None:
    with zipfile.ZipFile("dist/rocks-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("rocks-1.0.dist-info/entry_points.txt", "[raftkit]\nrocks = rocks\n")
    assert "Warning" in raftkit(*with_wheels, "dist", "--state-machine", "rocks:Data").stderr


@pytest.fixture
def with_wheels(raftkit: Any) -> tuple[str, ...]:
    write_own_wheels(Path("dist"))
    for version in ("1.0", "1.1"):
        with zipfile.ZipFile(f"shop-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr("shop/rules.py", "")
    shutil.move("shop-1.0-py3-none-any.whl", "dist")
    return ("node", "init", "n1=10.0.0.1", "n2=10.0.0.2", "--wheels")


@pytest.mark.parametrize(("module", "warns"), [("shop.rules", False), ("shop", False), ("shop.rule", True)])
@pytest.mark.slow
def test_each_folder_gets_the_wheels(raftkit: Any, with_wheels: tuple[str, ...], module: str, warns: bool) -> None:
    expected = {path.name: path.read_bytes() for path in Path("dist").iterdir()}
    own = shutil.move("dist/shop-1.0-py3-none-any.whl", ".")
    done = raftkit(*with_wheels, "dist", "--wheels", own, "--state-machine", f"import:{module}:Shop")
    assert ("no wheel has the module" in done.stderr) is warns
    for node_id in ("n1", "n2"):
        assert {path.name: path.read_bytes() for path in Path(node_id, "dist").iterdir()} == expected


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("shop-1.1-py3-none-any.whl", "no wheel of raftkit-core"),
        ("dist --wheels shop-1.1-py3-none-any.whl", "shop has two wheels"),
        ("dist --wheels empty.whl", "cannot be read"),
        ("dist --wheels shop.py", "is not a wheel"),
    ],
)
def test_unusable_wheels_create_no_files(raftkit: Any, with_wheels: tuple[str, ...], words: str, reason: str) -> None:
    Path("empty.whl").touch()
    Path("shop.py").touch()
    before = set(Path().iterdir())
    assert reason in raftkit.json(*with_wheels, *words.split(), code=9)["error"]["message"]
    assert set(Path().iterdir()) == before


@pytest.mark.parametrize(("role", "names"), [("write", ["web", "ops"]), ("admin", ["web"])])
@pytest.mark.slow
def test_tokens_made_in_advance_reach_the_nodes_with_one_admin(raftkit: Any, role: str, names: list[str]) -> None:
    raftkit.json("token", "new", "web", "--role", role)
    raftkit.json("node", "init", "n1=10.0.0.1")
    table = read_tokens(Path("n1/tokens"))
    assert [table.find(Path(f"{name}.token").read_text().strip()) for name in names] == list(table.tokens)


@pytest.mark.slow
@pytest.mark.thorough
def test_the_cluster_is_saved_only_as_a_context_that_is_named_and_new(raftkit: Any) -> None:
    def init(folder: str, *words: str) -> str:
        return str(raftkit("node", "init", *words, "--out", folder, endpoint=None).stderr)

    assert "raftkit context set prod" in init("unasked", "n1=127.0.0.1")
    init("unasked", "n2=127.0.0.2", "--join", "--context", "joined")
    assert all_contexts() == (None, {})

    assert "as the context shop" in init("shop", "n1=127.0.0.1", "n2=127.0.0.2", "--context", "shop")
    assert "raftkit context set shop" in init("other", "n1=127.0.0.3", "--context", "shop")
    saved = {
        "endpoints": ["https://127.0.0.1:7401", "https://127.0.0.2:7401"],
        "ca": str(Path("shop/certs/ca.pem").absolute()),
        "token_file": str(Path("shop/ops.token").absolute()),
    }
    assert all_contexts() == ("shop", {"shop": saved})
