"""Tab and Enter in bash, zsh and fish give the command exactly the completed key, and run nothing else."""

import json
import os
import re
import select
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import systems

from raftkit_http import SyncClient

systems.require("fork")
pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

SHELLS = {
    "bash": ("--norc --noprofile -i", ""),
    "zsh": ("-f -i", "autoload -U compinit; compinit -u -D; "),
    "fish": ("--no-config -i", ""),
}
MANUAL = (Path(__file__).parents[2] / "docs/reference/cli.md").read_text(encoding="utf-8")
PROGRAM = """
import json, os, sys
if "_RAFTKIT_COMPLETE" not in os.environ:
    sys.exit(f"got {json.dumps(sys.argv[1:])} end")
from raftkit_cli import completion, main
completion.TIMEOUT_S = 60
main.main()
"""
TERMINAL = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"
ODD = """ $(touch x) `touch x` "it's" \\ \\n !! *.txt ? [a] {a} @(a) ~ # & | <x >x é:=@%"""
TYPED = {
    "inb\t": "inbox/from ann;touch x",
    "odd\t": f"odd{ODD}",
    "'odd\t": f"odd{ODD}",
    '"odd\t': f"odd{ODD}",
    "odd\\ \t": f"odd{ODD}",
    "'odd '\t": f"odd{ODD}",
    "'a\t": "a*",
    "a\t": "a*",
    "'qu\t": "quoted'",
    "user:\t": "user:ann@example.org x",
    "user:ann@\t": "user:ann@example.org x",
    "user:ann@ex\t": "user:ann@example.org x",
    "x=\t": "x=1 2",
    "two\t1\t": "two words;1 a",
    "'two\t2\t": "two words;2 b",
    "list\t": "list,of,",
}


@pytest.fixture(scope="module")
def url(serving):
    with serving() as url, SyncClient([url]) as client:
        for key in TYPED.values():
            client.kv_put(key, b"")
        yield url


@contextmanager
def terminal(shell, url):
    """Yield a function that types a command, and returns the arguments that raftkit has got."""
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}")
    (program := Path("../bin/raftkit").resolve()).parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-c", PROGRAM])} "$@"\n')
    program.chmod(0o755)
    variables = {
        "PATH": f"{program.parent}:{os.environ['PATH']}",
        "HOME": str(program.parent),
        "RAFTKIT_ENDPOINTS": url,
    }
    variables |= {"TERM": "dumb", "LANG": "C.UTF-8", "INPUTRC": os.devnull}
    options, setup = SHELLS[shell]
    ours, theirs = os.openpty()
    child = subprocess.Popen([sys.executable, "-c", TERMINAL, shell, *options.split()], stdin=theirs, env=variables)

    def read_until(pattern):
        shown = b""
        while not (found := re.search(pattern, shown)):
            assert select.select([ours], [], [], 60)[0], shown
            shown += os.read(ours, 4096)
        return found

    def enter(keys):
        os.write(ours, f"{keys}\n".encode())
        return json.loads(read_until(rb"got (\[.*\]) end")[1])

    try:
        enter(setup + re.search(rf"^\$ (.*={shell}_source.*)", MANUAL, re.MULTILINE)[1] + "; raftkit")
        yield enter
    finally:
        child.kill()
        child.wait()
        os.close(ours)
        os.close(theirs)


@pytest.mark.parametrize("shell", SHELLS)
def test_a_completed_key_is_one_word(shell, url):
    Path("another").touch()
    with terminal(shell, url) as enter:
        for keys, key in TYPED.items():
            expected = "list" if (shell, keys) == ("fish", "list\t") else key
            assert enter(f"raftkit kv get {keys}") == ["kv", "get", expected], keys
        assert enter(f"raftkit -e {url} kv g\tk --consistency=st\t") == [
            "-e",
            url,
            "kv",
            "get",
            "k",
            "--consistency=stale",
        ]
        assert enter("raftkit config check ano\t") == ["config", "check", "another"]
    assert os.listdir() == ["another"]
