"""A command in a hint can be pasted into a shell, whatever the paths, names and URLs in it."""

import ast
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkit_cli.main import Root
from raftkit_core.util.shell_words import shell_word

from .test_cli_local_state import make_folder

ROOT = Path(__file__).parents[2]
TOOLS = "cd|chmod|chown|cp|curl|export|fuser|kill|ls|lsof|mkdir|mv|pip|pytest|python|redis-cli|rm|scp|ssh|systemctl"
FIELD = "\0"
ARGUMENT = re.compile(
    rf"(\b(raftkit (-|({'|'.join(Root.lazy)})\b)|({TOOLS}) )((?!: )[^,;(\n])*?"
    r"|(?<![\w\0-])--?[a-z][a-z-]* ['\"]?|\bPYTHONPATH=)$"
)
"""Matches the text before a field that is part of a command."""
QUOTED = r"(printable\()?shell_word\(.*\)"
NODE_ID = r"(.*[._])?(node_id|id|leader)|node|me|voter|(gone|paused|by_hand|unbound)\[0\]"
NUMBER = r"len\(.*|.* [+*] \d+|_duration\(.*|.*\.(pid|voters|st_[ug]id)|stat\.S_IMODE.*|index|first|base|seed|voters"
CONSTANT = r"(\d+ \* )?[A-Z_]+"
OTHERS = {
    "admin/tokens.py": {"name"},
    "cluster/hints.py": {"where"},
    "conformance/double_faults.py": {"number"},
    "leader/index_look_up.py": {"index.table"},
    "leader/paths.py": {"container.path[0]"},
    "node/wheels.py": {"folders"},
    "offline/skip.py": {"unfinished"},
    "server/access.py": {"token.name", "role"},
    "storage/lock.py": {"holder.host", "named"},
    "subcommands/autopilot.py": {"_options(before)"},
    "subcommands/kv.py": {"before"},
    "subcommands/leader.py": {"after", "priorities[best]"},
    "subcommands/local.py": {"flag", "named"},
    "subcommands/node.py": {"name", "nodes", "access", "','.join(machines)"},
    "subcommands/plugins.py": {"kind", "name"},
    "subcommands/token.py": {"name"},
}
"""Further fields that need no quotes: numbers, names whose characters are checked, and parts that are quoted."""


def fields_in_commands(source):
    """Yield the line and the expression of each such field of an f-string or a log call."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            text = "".join(each.value if isinstance(each, ast.Constant) else FIELD for each in node.values)
            values = [each.value for each in node.values if isinstance(each, ast.FormattedValue)]
        elif isinstance(node, ast.Call) and node.args and isinstance(getattr(node.args[0], "value", None), str):
            text = re.sub(r"%[\d.]*[a-z]", FIELD, node.args[0].value)
            values = [item for each in node.args[1:] for item in getattr(getattr(each, "value", 0), "elts", [each])]
        else:
            continue
        for field, value in zip(re.finditer(FIELD, text), values, strict=False):
            if ARGUMENT.search(text[: field.start()]):
                yield node.lineno, ast.unparse(value)


def unquoted_in(source):
    allowed = f"{QUOTED}|{NODE_ID}|{NUMBER}|{CONSTANT}"
    return [(line, value) for line, value in fields_in_commands(source) if not re.fullmatch(allowed, value)]


def test_the_sweep_finds_arguments_and_ignores_prose():
    for source in (
        'f"raftkit local up --dir {path}"',
        'f"raftkit recover {node_id}={path}"',
        'f" --ca {path}"',
        'log.warning("%s is open: chmod 600 %s", name, path)',
    ):
        assert unquoted_in(source) == [(1, "path")], source
    assert unquoted_in('f"{path} is old: raftkit state export {shell_word(name)}; or move {path}"') == []


@pytest.mark.slow
@pytest.mark.thorough
def test_every_field_of_a_suggested_command_is_quoted():
    sources = {path: path.read_text(encoding="utf-8") for path in ROOT.glob("raftkit-*/src/**/*.py")}
    found = [
        f"{path}:{line}: {value}"
        for path, source in sources.items()
        for line, value in unquoted_in(source)
        if value not in OTHERS.get(f"{path.parent.name}/{path.name}", ())
    ]
    assert found == [], "pass these through shell_word"
    with_shlex = [path.name for path, source in sources.items() if re.search(r"shlex\.(quote|join)", source)]
    assert sorted(with_shlex) == ["folders.py", "shell_words.py"], "install.sh is for sh, on whatever system it is made"


@pytest.mark.slow
@pytest.mark.needs("paths with slashes")
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("local ps --dir @/none", ["@/none"]),
        ("local down --dir @/local", ["@/local"]),
        ("local up --dir @/local --cluster @", ["@"]),
        ("demo --keep @/local", ["@/local"]),
        ("certs dev n1 --out @", ["@/ca.pem", "@/n1.pem", "@/n1.key"]),
        ("node init n1=[::1] --out @", ["@/certs/ca.pem", "@/ops.token", "https://[::1]:7401"]),
        ("plugins new state-machine tally --dir @", ["@/raftkit-tally", "@/raftkit-tally/examples/three_nodes.py"]),
        ("doctor --data-dir @", ["@"]),
        ("storage restore backup --data-dir @/data --yes", ["n1=@/data"]),
        ("storage migrate --id n1 --from sqlite:raft.db --to sqlite:@/new.db --yes", ["sqlite:@/new.db"]),
        ("snapshot restore state --id n2 --data-dir @/data --yes", ["@/data"]),
    ],
)
@pytest.mark.thorough(keep_one_in=5)
def test_the_commands_in_hints_keep_a_folder_with_a_space_whole(raftkit, keeper, line, expected):
    folder = Path("ann's files").absolute()
    (folder / "local").mkdir(parents=True)
    folder.chmod(0o755)
    make_folder(folder / "local").save()
    if line.startswith(("storage", "snapshot")):
        keeper.make("n1", snapshot=Path("state"))
        raftkit.json("storage", "backup", "backup", "--id", "n1")
    shown = raftkit(*(word.replace("@", str(folder)) for word in line.split()), endpoint=None).output
    commands = re.findall(r"(?:\braftkit [a-z]|\b(?:cd|chmod|python) |--storage )[^;\n]*", shown)
    words = [word for command in commands for word in shlex.split(command)]
    assert {each.replace("@", str(folder)) for each in expected} <= set(words), shown


@pytest.mark.slow
@pytest.mark.needs("fork")
@pytest.mark.parametrize("shell", ["sh", "bash", "zsh", "fish"])
def test_a_shell_reads_a_quoted_word_as_it_was(shell):
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}")
    texts = [
        "",
        "a b",
        "it's",
        "\\';touch x;'",
        "a\\",
        "$(touch x)`touch x`",
        '"',
        "~",
        "=ls",
        "*",
        "{a,b}",
        "a&b",
        "é",
    ]
    line = f"printf '%s\\n' {' '.join(map(shell_word, texts))}"
    done = subprocess.run([shutil.which(shell), "-c", line], capture_output=True, check=True, env={"HOME": ".."})
    assert done.stdout.decode().splitlines() == texts


def test_plain_words_stay_as_they_are_and_windows_gets_double_quotes(monkeypatch):
    for platform, plain in ("linux", "n1=https://a.example:7401/b_c-d"), ("win32", r"C:\data\n1"):
        monkeypatch.setattr(sys, "platform", platform)
        assert shell_word(plain) == plain
    assert shell_word(r"C:\my files") == r'"C:\my files"'
