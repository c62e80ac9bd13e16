"""A test that uses the fixture ``raftkit_cluster`` runs even if other pytest plugins also handle ``async def``
tests."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from repository.docs.page_programs import install_pytest_asyncio
from repository.docs.test_docs_python import saved_files

pytestmark = pytest.mark.frameworks

DOCS = Path(__file__).parents[3] / "docs"
TEST = """
import asyncio
import pytest

@pytest.fixture
def anyio_backend():
    return "asyncio"  # or anyio would repeat each test on trio

{marker}
@pytest.mark.raftkit_cluster(nodes=3)
async def test_a_write_survives_the_leader(raftkit_cluster):
    leader = await raftkit_cluster.leader()
    client = raftkit_cluster.client("c1")
    await client.put("color", "green")
    raftkit_cluster.crash(leader)
    assert await client.get("color") == b"green"
    await asyncio.sleep(60)  # simulated

{marker}
async def test_theirs():
    loop = asyncio.get_running_loop()
    assert "Virtual" not in type(loop).__name__
"""


@pytest.fixture(scope="module")
def plugins(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("plugins")
    install_pytest_asyncio(folder)
    return folder


@pytest.mark.parametrize(
    ("marker", "options"),
    [
        ("", ["asyncio_mode=auto"]),
        ("@pytest.mark.asyncio", ["asyncio_mode=strict"]),
        ("@pytest.mark.anyio", ["asyncio_mode=strict"]),
        ("@pytest.mark.anyio", ["asyncio_mode=auto"]),
    ],
)
def test_a_cluster_runs_in_virtual_time_beside_other_plugins(
    marker: str, options: list[str], plugins: Path, tmp_path: Path
) -> None:
    pytest.importorskip("anyio")
    (tmp_path / "test_mine.py").write_text(TEST.format(marker=marker))
    settings = [word for option in [*options, "asyncio_default_fixture_loop_scope=function"] for word in ("-o", option)]
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", *settings]
    environment = os.environ | {"PYTHONPATH": str(plugins)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize("mode", ["auto", "strict"])
def test_the_manuals_set_ups_work_with_pytest_asyncio(mode, plugins, tmp_path):
    (tmp_path / "inventory.py").write_text(saved_files()["inventory.py"])
    section = (DOCS / "guides/testing.md").read_text().split("## With pytest-asyncio")[1].split("\n## ")[0]
    for number, block in enumerate(section.split("```python")[1:]):
        (tmp_path / f"test_{number}.py").write_text(block.split("```")[0])
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--asyncio-mode={mode}"]
    environment = os.environ | {"PYTHONPATH": str(plugins)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "2 passed" in done.stdout, done.stdout + done.stderr
