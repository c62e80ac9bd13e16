"""The site, built by Sphinx from the Markdown files of this repository.

    uv run --group docs sphinx-build -aqW --keep-going -c docs . build/site

The pages are plain Markdown, readable without the site. Its navigation is the list of pages in ``docs/index.md``.
"""

from __future__ import annotations

import re

from sphinx.application import Sphinx

project = "raftkit"
author = "raftkit"
root_doc = "docs/index"
include_patterns = ["*.md", "raftkit-*/README.md", "docs/**.md", "tests/benchmarks/results.md"]
extensions = ["myst_parser"]
myst_heading_anchors = 4
html_theme = "furo"
html_title = "raftkit"
html_copy_source = False
html_show_copyright = False
html_extra_path = ["site"]  # index.html, which leads to docs/index.html

SECTION = re.compile(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", re.DOTALL | re.MULTILINE)
PAGE = re.compile(r"\]\(([\w./-]+)\.md\)")


def _add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Every section of the index, with the pages it links to, as a part of the sidebar."""
    if name == root_doc:
        source[0] += "".join(
            f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n" + "\n".join(PAGE.findall(body)) + "\n```\n"
            for title, body in SECTION.findall(source[0])
        )
    elif name == "docs/python-api":
        source[0] += "\n```{toctree}\n:hidden:\n:glob:\n\npython/*\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", _add_navigation)
