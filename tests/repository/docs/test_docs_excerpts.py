"""The code with which a plugin page opens is that of a plugin that the tests run."""

import inspect
import re
from pathlib import Path

import pytest

from raftkit_cli.plugins.scaffold import check_name, render
from raftkit_core import Raft, SyncRaft
from raftkit_http import Client, SyncClient

DOCS = Path(__file__).parents[3] / "docs"
ONE_FILE = (DOCS / "examples/onefile_storage.py").read_text()
EXCERPTS = {
    "log-storage": (2, ONE_FILE),
    "writing-a-plugin": (1, ONE_FILE),
    "durable-state-machine": (1, (DOCS / "examples/depot.py").read_text()),
    "network": (1, render("network", check_name("wire"))["src/raftkit_wire/network.py"]),
}


@pytest.mark.parametrize("page", EXCERPTS)
def test_a_plugin_page_opens_with_code_from_its_plugin(page):
    count, source = EXCERPTS[page]
    blocks = re.findall(r"(?ms)^```\w+\n(.*?)^```", (DOCS / f"plugins/{page}.md").read_text())
    for block in blocks[:count]:
        assert " ".join(block.split()) in " ".join(source.split())


def test_the_page_watches_files_as_the_scaffold_does():
    source = " ".join(render("storage", check_name("shelf"))["src/raftkit_shelf/log_storage.py"].split())
    blocks = re.findall(r"(?ms)^```py\n(self._lock.watch_files.*?)^```", (DOCS / "plugins/log-storage.md").read_text())
    assert [" ".join(block.split()) in source for block in blocks] == [True, True]


def test_the_options_of_the_storage_are_those_of_its_example():
    section = (DOCS / "plugins/log-storage.md").read_text().partition("## Add a URL option")[2]
    excerpt = re.search(r"(?ms)^```py\n(.*?)^```", section)[1]
    assert excerpt in (DOCS / "examples/shelf/src/raftkit_shelf/plugin.py").read_text()


@pytest.mark.parametrize("kind", [Raft, SyncRaft, Client, SyncClient])
def test_every_public_member_has_a_docstring(kind):
    assert not [name for name in dir(kind) if name[0] != "_" and not inspect.getdoc(getattr(kind, name))]
