"""The manual stays short. A corner case belongs in the message that its user sees, or in the reference."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
GENERATED = re.compile(r"<!-- generated: \w+ -->.*?<!-- end -->", re.DOTALL)
GUIDES = "docs/guides/*.md", "docs/operate/*.md"
ALL = "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "*/README.md", "docs/**/*.md"


@pytest.mark.parametrize(("patterns", "most"), [(GUIDES, 40_000), (ALL, 81_000)], ids=["guides", "all"])
def test_the_written_pages_have_few_words(patterns, most):
    pages = {page for pattern in patterns for page in ROOT.glob(pattern) if ".pytest_cache" not in page.parts}
    words = sum(len(GENERATED.sub("", page.read_text(encoding="utf-8")).split()) for page in pages)
    assert most / 2 < words <= most
