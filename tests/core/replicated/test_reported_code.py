"""A node reports the code with which it has started."""

import re
import sys
from importlib import import_module

import pytest

from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SOURCE = """
from raftkit_core import Replicated, command
from .prices import PRICE

class Booth(Replicated, run_on="leader"):
    @command
    def sell(self) -> int:
        return PRICE
"""


@pytest.fixture
def code_in(tmp_path, monkeypatch):
    async def run(name, price, version=None):
        package = tmp_path / name / "booth"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(SOURCE)
        (package / "prices.py").write_bytes(b"PRICE = " + price)
        if version:
            info = package.with_name(f"fair-{version}.dist-info")
            info.mkdir()
            (info / "METADATA").write_text(f"Name: fair\nVersion: {version}\n")
            (info / "RECORD").write_text("booth/__init__.py,,\n")
        monkeypatch.syspath_prepend(package.parent)
        try:
            async with memory_cluster(1, machine=import_module("booth").Booth) as cluster:
                (package / "prices.py").write_text("PRICE = 99")  # installed, but the node is not restarted
                return (await cluster.raft("n1").status()).code
        finally:
            del sys.modules["booth"], sys.modules["booth.prices"]

    return run


async def test_the_code_tells_releases_apart_and_not_machines(code_in):
    code = await code_in("first", b"25\n")
    assert re.fullmatch("[0-9a-f]{8}", code)
    assert await code_in("elsewhere", b"25\r\n") == code
    assert await code_in("dearer", b"30\n") != code
    assert await code_in("installed", b"25\n", "1.0") == f"{code} (fair 1.0)"
