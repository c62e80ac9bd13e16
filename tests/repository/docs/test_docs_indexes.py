"""docs/guides/indexes.md: each batch job does every page once, although two leaders crash in its middle."""

import shutil
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module

import pytest

from raftkit_core import command, query
from raftkit_core.testing.cluster import memory_cluster
from repository.docs.test_docs_python import EXAMPLES, saved_files

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

BOOKS = 3000
MODULES = "library", "library_jobs"


@pytest.fixture
def stocked(tmp_path, monkeypatch):
    (tmp_path / "library.py").write_text(saved_files()["library.py"])
    shutil.copy(EXAMPLES / "library_jobs.py", tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    library, jobs = map(import_module, MODULES)

    class Stocked(jobs.Jobs):
        @command
        def stock(self) -> None:
            for id in range(BOOKS):
                added = datetime.now(UTC) - timedelta(days=40 if id % 7 else 20)
                self.books[id] = library.Book(id, str(id), "Lem" if id % 10 else "Le Guin", [], added)

        @query
        def tags(self) -> dict[int, list[str]]:
            return {id: book.tags for id, book in self.books.items()}

    yield Stocked
    for name in MODULES:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("job", "arguments", "expected"),
    [
        ("fill", [], {id: ["catalogued"] for id in range(BOOKS)}),
        ("remove_author", ["Lem"], {id: [] for id in range(0, BOOKS, 10)}),
        ("keep_only", [30], {id: [] for id in range(0, BOOKS, 7)}),
    ],
)
@pytest.mark.thorough
async def test_a_batch_job_survives_its_leaders(job, arguments, expected, stocked):
    async with memory_cluster(3, machine=stocked) as cluster:
        leader = await cluster.leader()
        await stocked(leader).stock()
        await getattr(stocked(leader), job)(*arguments)
        for _ in range(2):
            await cluster.applied(leader.metrics().value.last_applied.index + 2, leader.id)
            assert await stocked(leader).tags() != expected
            await cluster.restart(leader.id)
            leader = await cluster.leader()
        await stocked(leader).tags().until(lambda tags: tags == expected, timeout=60)
        assert not await stocked(leader).is_filling()
        assert not await stocked(leader).is_leaving("Lem")
