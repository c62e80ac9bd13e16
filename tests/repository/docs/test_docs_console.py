"""Every ``raftkit`` command in README.md and the docs exists, with its options; sessions on a local cluster run."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest
from neighbouring_ports import base_port

from raftkit_cli.main import cli

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
PAGES = [
    ROOT / "README.md",
    ROOT / "ARCHITECTURE.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "tests/README.md",
    *sorted(ROOT.glob("raftkit-*/README.md")),
    *sorted(path for path in (ROOT / "docs").rglob("*.md") if path.name != "cli.md"),
]
CONSOLE = re.compile(r"^```console\n(.*?)^```", re.DOTALL | re.MULTILINE)
FENCE = re.compile(r"^```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
INLINE = re.compile(r"`((?:uv run )?raftkit [a-z][^`]*)`")


def command_lines(page: Path) -> list[str]:
    """What a reader would type: lines of shell blocks that are raftkit commands, and commands in running text."""
    text = page.read_text()
    blocks = [block for language, block in FENCE.findall(text) if language in ("console", "")]
    lines = [line.removeprefix("$ ").strip() for block in blocks for line in block.replace("\\\n", "").split("\n")]
    lines += [" ".join(found.split()) for found in INLINE.findall(FENCE.sub("", text))]
    typed = [part.strip() for line in lines for part in line.split("&&")]
    typed = [line.removeprefix("uv run ").partition("  #")[0] for line in typed]
    return [line for line in typed if line.startswith("raftkit ")]


TYPED = [(page, line) for page in PAGES for line in command_lines(page)]


@pytest.mark.parametrize(("page", "line"), TYPED, ids=[f"{page.name}: {line}" for page, line in TYPED])
def test_the_command_exists(page: Path, line: str) -> None:
    words = [word for word in shlex.split(line.replace("\\", "")) if word not in ("…", "raftkit")]
    command: click.Command = cli
    context = click.Context(cli, info_name="raftkit", **cli.context_settings)
    known = {option for parameter in cli.params for option in (*parameter.opts, *parameter.secondary_opts)}
    position = 0
    while isinstance(command, click.Group) and position < len(words) and not words[position].startswith("-"):
        child = command.get_command(context, words[position])
        assert child is not None, f"{line}: there is no {words[position]}"
        # Use the command's own context settings. click caches the help option on first use, so other settings would
        # remove -h for the rest of the process.
        context = click.Context(child, info_name=words[position], parent=context, **child.context_settings)
        command = child
        known |= {option for parameter in child.get_params(context) for option in parameter.opts}
        position += 1
    options = {word.partition("=")[0] for word in words if word.startswith("-") and word not in ("-", "--")}
    assert options <= known | {"--help"}, f"{line}: unknown {options - known}"


def session(page: Path) -> list[str]:
    """The raftkit commands of a page's console blocks, from the first ``local up`` to the last ``local down``."""
    typed = "\n".join(CONSOLE.findall(page.read_text())).replace("$ uv run raftkit ", "$ raftkit ")
    lines = [line.removeprefix("$ raftkit ") for line in typed.split("\n") if line.startswith("$ raftkit ")]
    if not {"local up", "local down"} <= set(lines):
        return []
    return lines[lines.index("local up") : len(lines) - lines[::-1].index("local down")]


SESSIONS = {page.relative_to(ROOT).as_posix(): session(page) for page in PAGES if session(page)}


@pytest.mark.process
@pytest.mark.timeout(180)
@pytest.mark.parametrize("page", SESSIONS)
def test_the_session_runs(page: str, tmp_path: Path) -> None:
    environment = os.environ | {
        "RAFTKIT_CONFIG_DIR": str(tmp_path / "config"),
        "RAFTKIT_LOCAL_DIR": str(tmp_path / "cluster"),
    }

    def raftkit(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "raftkit_cli", *arguments],
            capture_output=True,
            text=True,
            timeout=60,
            env=environment,
            cwd=tmp_path,
        )

    try:
        for line in SESSIONS[page]:
            words = shlex.split(line)
            if words == ["local", "up"]:
                words += ["--base-port", str(base_port(3))]
            done = raftkit(*words)
            assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
        assert json.loads(raftkit("local", "ps", "--json").stdout)["ok"]
    finally:
        raftkit("local", "down")
