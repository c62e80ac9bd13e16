"""Every page is short enough to be read: words of prose, without code blocks and generated parts."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
NOT_PROSE = re.compile(r"<!-- generated: .*?<!-- end -->|^ *```.*?^ *```$|<!--.*?-->", re.DOTALL | re.MULTILINE)
TARGET = re.compile(r"\]\([^)]*\)")
WORD = re.compile(r"\w")

LIMITS = {
    "README.md": 500,
    "ARCHITECTURE.md": 1100,
    "CONTRIBUTING.md": 700,
    "docs/index.md": 150,
    "docs/quickstart.md": 400,
    "docs/choosing.md": 500,
    "docs/three-machines.md": 700,
    "docs/containers.md": 500,
    "docs/backup.md": 500,
    "docs/members.md": 700,
    "docs/monitoring.md": 400,
    "docs/upgrade.md": 300,
    "docs/security.md": 600,
    "docs/troubleshooting.md": 700,
    "docs/embedding.md": 700,
    "docs/web-frameworks.md": 450,
    "docs/state-machines.md": 600,
    "docs/clients.md": 800,
    "docs/locks.md": 600,
    "docs/storage.md": 600,
    "docs/testing.md": 700,
    "docs/plugins.md": 900,
    "docs/hooks.md": 400,
    "docs/cli.md": 200,
    "docs/configuration.md": 500,
    "docs/errors.md": 400,
    "docs/metrics.md": 150,
    "docs/python-api.md": 50,
    "docs/api.md": 1000,
    "docs/glossary.md": 300,
    "docs/reliability.md": 500,
    "docs/performance.md": 900,
    "docs/coming-from-openraft.md": 400,
}
TOTAL = 18_000


def words(page: Path) -> int:
    text = TARGET.sub("]", NOT_PROSE.sub("", page.read_text()))
    return sum(1 for word in text.split() if WORD.search(word))


def test_no_page_is_longer_than_its_limit() -> None:
    pages = [path for name in ("*.md", "docs/*.md") for path in ROOT.glob(name) if path.name != "CHANGELOG.md"]
    lengths = {str(page.relative_to(ROOT)): words(page) for page in pages}
    assert {name: length for name, length in lengths.items() if length > LIMITS.get(name, 500)} == {}
    decisions = sum(words(path) for path in (ROOT / "docs" / "decisions").glob("*.md"))
    assert sum(lengths.values()) + decisions <= TOTAL
