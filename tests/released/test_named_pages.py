"""The pages and headings that releases since 0.1.9 name in messages and manifests can still be found."""

import re
import subprocess

import pytest
from old_version import RELEASES, ROOT, releases_since, why_not

from repository.docs.test_docs_links import (
    DOCS,
    LINK,
    POINTERS,
    QUOTED_HEADING,
    anchors,
    former_anchors,
    missing_headings,
)

pytestmark = pytest.mark.released

SHIPPED = ("raftkit-*/src/*", "docs/*.yml", "docs/*.yaml", "docs/*.sh", "docs/Containerfile")
PAGE = re.compile(r"(?:\bdocs/|\b[Ss]ee )([\w/-]+\.md)(?:#([\w-]+))?")


def is_reachable(name, anchor):
    page = DOCS / name.removeprefix("docs/")
    if page in POINTERS:
        ((target, _),) = LINK.findall(page.read_text())
        page = page.parent / target
    return page.exists() and (not anchor or anchor in anchors(page))


@pytest.mark.parametrize("version", releases_since("0.1.9"))
def test_what_the_release_names_in_the_manual_is_still_there(version):
    if reason := why_not(RELEASES[version]):
        pytest.skip(reason)
    grep = ["git", "grep", "-hI", "-B1", r"-e\.md", "-emanual", RELEASES[version], "--", *SHIPPED]
    text = subprocess.run(grep, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    pages = set(PAGE.findall(text))
    assert pages or QUOTED_HEADING.search(text)
    assert not [page for page in pages if not is_reachable(*page)]
    assert not missing_headings(QUOTED_HEADING.findall(text))


def test_the_anchors_of_the_former_python_api_lead_on(tmp_path):
    if reason := why_not(RELEASES["0.1.21"]):
        pytest.skip(reason)
    show = ["git", "show", f"{RELEASES['0.1.21']}:docs/python/applications.md"]
    (former := tmp_path / "former.md").write_bytes(
        subprocess.run(show, cwd=ROOT, capture_output=True, check=True).stdout
    )
    index = DOCS / "python/applications.md"
    assert anchors(former) - anchors(index) - former_anchors(index) == set()
