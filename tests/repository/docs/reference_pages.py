"""Writes the generated parts of ``docs/``: the command line, settings, errors, limits and the Python API.

    uv run python tests/repository/docs/reference_pages.py --write

A generated part stands between ``<!-- generated: NAME -->`` and ``<!-- end -->``; test_docs_reference.py checks that
these parts are up to date.
"""

import argparse
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from raftkit_core.errors import RaftError

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from raftkit_cli.invocation.exit_codes import exit_code_of
from raftkit_cli.invocation.failures import HINTS
from raftkit_core.config import Config
from raftkit_core.config_file import NODE_KEYS_OF_CONFIG, raft_text
from raftkit_core.errors import ERRORS_BY_CODE
from raftkit_http.api.envelope import status_of
from repository.docs import cli_page, figures, limits_table, overload_plot, python_api, served_metrics, totals

ROOT = Path(__file__).resolve().parents[3]
PART = re.compile(r"(<!-- generated: (?P<name>\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
PLOT = ROOT / "docs/operate/overload.svg"


def render_settings() -> str:
    lines = ["| key | default | meaning |", "|---|---|---|"]
    about = python_api.fields_of(Config)
    for field in msgspec.structs.fields(Config):
        if field.name not in NODE_KEYS_OF_CONFIG:
            default = raft_text(field.name, field.default) or '""'
            lines.append(f"| `{field.name}` | `{default}` | {cli_page.cell(about[field.name][1])} |")
    return "\n".join(lines) + "\n"


def render_errors() -> str:
    lines = []
    for kind in dict.fromkeys([*ERRORS_BY_CODE.values(), *python_api.public_errors()]):
        base = next(each for each in kind.__mro__[1:] if not each.__name__.startswith("_"))
        facts = [
            f"Code `{kind.code}`",
            f"outcome `{kind.default_outcome}`",
            *["retryable"] * kind.default_retryable,
            f"exit status {exit_code_of(kind.code)}",
            f"HTTP {status_of(kind.__new__(kind))}",
        ]
        facts += [] if base in (RaftError, Exception) else [f"a subclass of `{base.__name__}`"]
        meaning = " ".join(python_api.markdown_of(kind.__doc__).split())
        hint = f" **Next:** {cli_page.cell(HINTS[kind.code])}" if kind.code in HINTS else ""
        lines += [f"### {kind.__name__}", "", meaning + hint, "", ", ".join(facts) + ".", ""]
    return "\n".join(lines)


PARTS: dict[str, Callable[[], str]] = {
    **figures.PARTS,
    "metrics": served_metrics.table,
    **{f"api_{page}": partial(python_api.render, page) for page in [*python_api.PAGES, *python_api.TOPICS]},
    "totals": totals.render,
    "cli": cli_page.render,
    "settings": render_settings,
    "errors": render_errors,
    "limits": limits_table.render,
}


def rendered(page: str) -> str:
    """``page`` with its generated parts as they should be."""
    return PART.sub(lambda part: f"{part[1]}\n{PARTS[part['name']]().strip()}\n\n{part[3]}", page)


def pages() -> list[Path]:
    return [
        path
        for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
        if "<!-- generated: " in path.read_text()
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="write the pages instead of only naming stale ones")
    write = parser.parse_args().write
    texts = {path: rendered(path.read_text()) for path in pages()} | {PLOT: overload_plot.render()}
    stale = [path for path, text in texts.items() if text != path.read_text()]
    for path in stale:
        print(("written: " if write else "stale: ") + str(path.relative_to(ROOT)))
        if write:
            path.write_text(texts[path])
    return 0 if write or not stale else 1


if __name__ == "__main__":
    sys.exit(main())
