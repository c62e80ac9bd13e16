"""The site, built by Sphinx from the Markdown files of this repository.

    make docs

The pages are plain Markdown, readable without the site. The README is its landing page, and its navigation is the
list of pages in ``docs/index.md``.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

from sphinx.application import Sphinx

project = "raftkit"
author = "raftkit"
root_doc = "README"
include_patterns = ["*.md", "raftkit-*/README.md", "docs/**.md", "tests/README.md", "tests/benchmarks/results.md"]
extensions = ["myst_parser"]
myst_heading_anchors = 4
smartquotes = False  # they would turn --force into a dash and a word
html_theme = "furo"
html_title = "raftkit"
html_copy_source = False
html_show_copyright = False
html_extra_path = ["site"]  # index.html, which leads to README.html
html_static_path = ["site.css"]
html_css_files = ["site.css"]

SECTION = re.compile(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", re.DOTALL | re.MULTILINE)
PAGE = re.compile(r"\]\(([\w./-]+)\.md\)")
SUBPAGES = {"docs/reference/python-api": r"\]\((\.\./python/[\w-]+)\.md", "docs/decisions/index": r"\]\((\d[\w-]+)\.md"}
"""Pages with pages below them in the sidebar, and the pattern of their links to those."""


def _toctree(pages: list[str], *options: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", *options, "", *pages, "```", ""])


def _add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Make each section of the index a part of the sidebar, with the pages that it links to."""
    if name == root_doc:
        app.env.note_dependency(Path(app.confdir, "index.md"))
        source[0] += _toctree(["All pages <docs/index>"])
        for title, body in SECTION.findall(Path(app.confdir, "index.md").read_text()):
            pages = [posixpath.normpath(f"docs/{page}") for page in PAGE.findall(body)]
            if pages := [page for page in pages if page != root_doc]:
                source[0] += _toctree(pages, f":caption: {title}")
    elif name in SUBPAGES:
        source[0] += _toctree(list(dict.fromkeys(re.findall(SUBPAGES[name], source[0]))))


def _shorten_contents(app: Sphinx, name: str, source: list[str]) -> None:
    """Leave methods out of the table of contents of the Python API, so that it gives an overview of the classes."""
    if name.startswith("docs/python/"):
        source[0] = "---\ntocdepth: 3\n---\n" + source[0]


def setup(app: Sphinx) -> None:
    app.connect("source-read", _shorten_contents)
    app.connect("source-read", _add_navigation)
