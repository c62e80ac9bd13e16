"""``raftkit snapshot save`` does not succeed while a group is left out."""

import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from grouped import opening

from raftkit_core.clock import SystemClock
from raftkit_core.testing.ports import free_urls

pytestmark = pytest.mark.slow


@pytest.fixture
def urls():
    return free_urls(2)


@pytest.fixture
def serve(urls, monkeypatch):
    # The nodes run in threads, so their clock must not follow the patient loop of each command.
    monkeypatch.setattr(SystemClock, "monotonic", staticmethod(time.monotonic))
    with ExitStack() as stack:

        def start(group):
            raft = stack.enter_context(opening(Path(), urls[:1], group))
            raft.kv_put("k", b"v", timeout=30)
            return raft

        start.stack = stack
        yield start


@pytest.fixture
def save(raftkit, urls):
    Path("backups").mkdir()

    def saving(words="", code=0):
        """Returns the error's message. Only a success is recorded."""
        Path("m.prom").unlink(missing_ok=True)
        line = f"snapshot save backups --keep 1 --metrics-file m.prom {words}"
        document = raftkit.json(*line.split(), endpoint=urls[0], code=code)
        assert Path("m.prom").exists() == (code == 0)
        return document["error"]["message"] if code else None

    return saving


@pytest.mark.thorough
def test_the_group_default_is_saved_but_is_not_enough(serve, save):
    serve("default")
    serve("east")
    assert "and not east" in save(code=2)
    assert len(list(Path("backups").iterdir())) == 1
    save("--group default")


@pytest.mark.thorough
def test_the_groups_of_other_hosts_count(serve, save, urls):
    first, _ = [serve.stack.enter_context(opening(Path(), urls, "default", node)) for node in ("n1", "n2")]
    first.kv_put("k", b"v", timeout=30)
    save()
    serve.stack.enter_context(opening(Path(), urls, "audit", "n2", initial_cluster=None))
    assert "and not audit" in save(code=2)


@pytest.mark.thorough
def test_all_groups_are_those_of_the_folder_too(serve, save):
    *_, gone = serve("default"), serve("east"), serve("a-1/b")
    save("--all-groups")
    gone.shutdown()
    (last,), before = Path("backups").glob("raftkit-a-1*"), set(Path("backups").iterdir())
    assert save("--all-groups", 4).endswith("also has backups of a-1%2Fb")
    assert (before & (after := set(Path("backups").iterdir())), len(after)) == ({last}, 3)
    last.rename(last.with_stem(f"{last.stem}-replaced"))  # as cluster restore names its file
    save("--all-groups")
