import functools

import pytest

from core.node.way_back.sites import Site, without_threads


@pytest.fixture
def site(request, tmp_path, monkeypatch):
    """Its nodes stop when the test ends, within the test's event loop."""
    without_threads(monkeypatch)
    site = Site(tmp_path)
    test = request.node.obj

    @functools.wraps(test)
    async def run(**arguments):
        async with site:
            await test(**arguments)

    request.node.obj = run
    return site
