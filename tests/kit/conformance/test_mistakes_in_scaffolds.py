"""The kit finds the mistakes planted in the scaffolds. A sample is ordinary, and all run with ``-m process``."""

import asyncio
import importlib
import re
import sys
from pathlib import Path

import pytest

from kit.conformance.wrong.scaffolds import MISTAKES, deferring
from raftkit_cli.plugins.scaffold import check_name, render, write_package
from raftkit_core.testing.conformance.kit import check_released, resources
from raftkit_core.testing.recording_service import RecordingService
from raftkit_core.testing.run_kit import run_kit, summary

pytestmark = pytest.mark.slow

SAMPLE = {
    "the file is not watched",
    "a checkpoint as the sync",
    "entries are written before the vote",
    "data and position in two transactions",
    "probes are not passed on",
    "a message has no limit",
}
NAMES = check_name("planted")


def scaffold(kind):
    """The "own network" has the whole protocol, unlike the scaffold, and so room for many more mistakes."""
    if kind != "own network":
        return render(kind, NAMES)

    def renamed(text):
        return re.sub(r"(?<!network\.)\bwire\b|(?<=raftkit_)wire", NAMES.name, text).replace("Wire", NAMES.cls)

    folder = Path(__file__).parent / "wrong/own_network"
    return {
        renamed(path.relative_to(folder).with_suffix("").as_posix()): renamed(path.read_text(encoding="utf-8"))
        for path in folder.rglob("*.tmpl")
    }


def planted(kind, edits):
    """Return the files of a scaffold with ``edits`` in its source."""
    files = scaffold(kind)
    for old, new in zip(edits[::2], edits[1::2], strict=True):
        [path] = [path for path, text in files.items() if path.startswith("src/") for _ in range(text.count(old))]
        files[path] = files[path].replace(old, new)
    return files


@pytest.fixture
def kit_of(tmp_path, monkeypatch):
    """Return a function that installs the files of a scaffold, and returns the test class that comes with them."""

    def install(files):
        folder = tmp_path / NAMES.distribution
        info = f"src/{NAMES.module}-0.1.0.dist-info"
        files[f"{info}/METADATA"] = f"Metadata-Version: 2.1\nName: {NAMES.distribution}\nVersion: 0.1.0\n"
        files[f"{info}/entry_points.txt"] = f"[raftkit]\n{NAMES.name} = {NAMES.module}.plugin\n"
        files[f"src/{NAMES.module}/conformance.py"] = files["tests/test_conformance.py"]
        write_package(folder, files)
        monkeypatch.syspath_prepend(folder / "src")
        return importlib.import_module(f"{NAMES.module}.conformance").TestPlanted

    yield install
    for name in [name for name in sys.modules if name.startswith(NAMES.module)]:
        del sys.modules[name]


@pytest.mark.thorough
def test_every_mistake_fits_its_scaffold():
    for kind, mistakes in MISTAKES.items():
        for name, mistake in mistakes.items():
            for path, text in planted(kind, mistake.edits).items():
                if path.endswith(".py") and any(new in text for new in mistake.edits[1::2] if new):
                    compile(text, name, "exec")


@pytest.mark.parametrize("scheme", [NAMES.name, "http"])
async def test_a_network_listens_once_for_groups_that_start_together(scheme, kit_of):
    """The kit does not demand this, because plugins made from a released scaffold must keep passing it."""
    network = kit_of(render("network", NAMES))().factory("n1", f"{scheme}://127.0.0.1:0")

    async def serve(group):
        await network.serve(group, RecordingService("n1", group=group))
        return network.advertised()

    try:
        first, second = await asyncio.gather(serve("a"), serve("b"))
    finally:
        await network.close()
    assert first == second


@pytest.mark.parametrize("scheme", [NAMES.name, "http"])
async def test_a_network_that_is_closed_during_serve_leaves_no_listener(scheme, kit_of, tmp_path):
    network = kit_of(render("network", NAMES))().factory("n1", f"{scheme}://127.0.0.1:0")
    before = resources(tmp_path)
    await asyncio.gather(network.serve("default", RecordingService("n1")), network.close())
    await check_released(tmp_path, before)


def test_no_option_excuses_data_that_is_lost_by_an_open_without_a_sync(kit_of):
    mistake = MISTAKES["storage"]["open does not sync what it finds"]
    kit = kit_of(planted("storage", mistake.edits))
    del kit.strict
    kit.syncs_at_open = False
    assert run_kit(kit, only=lambda case: mistake.case in case)[0].outcome == "failed"


@pytest.mark.parametrize(
    ("kind", "name", "hook"),
    [
        ("state-machine", "synchronous is OFF", "python_files"),
        ("own network", "attach is not passed on", "client_api_option"),
    ],
)
def test_a_mistake_cannot_hide_behind_a_missing_hook_unless_that_is_waived(kind, name, hook, kit_of):
    mistake = MISTAKES[kind][name]
    kit = kit_of(planted(kind, mistake.edits))
    delattr(kit, hook)
    result = run_kit(kit, only=lambda case: mistake.case in case)[0]
    assert result.outcome == "failed"
    assert f'name "{hook}" in waived_hooks' in result.text
    kit.waived_hooks = (hook,)
    assert run_kit(kit, only=lambda case: mistake.case in case)[0].is_not_shown


@pytest.mark.process
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_leaked_socket_fails_one_case_that_can_be_waived(kit_of):
    """The server must not wait for its connections, as asyncio's does: that would be a second mistake."""
    mistake = MISTAKES["network"]["a connection closes gracefully"]
    closing = "async with await asyncio.start", "with __import__('contextlib').closing(await asyncio.start"
    kit = kit_of(planted("network", (*mistake.edits, *closing, ") as server:", ")) as server:")))
    [failed] = [each for each in run_kit(kit, only=lambda case: "are_stuck" in case) if each.outcome != "passed"]
    assert (failed.outcome, failed.case[:7]) == ("failed", "test_t7")
    assert 'waived_hooks = ("stuck_sockets",)' in failed.text
    kit.waived_hooks = ("stuck_sockets",)
    assert run_kit(kit, only=lambda case: case == failed.case)[0].is_not_shown


def test_a_sync_of_the_wal_file_works_beside_a_reader(kit_of):
    kit = kit_of(planted("state-machine", deferring("self._sync_wal()")))
    [result] = run_kit(kit, only=lambda case: "m13_a_sync_works_while" in case)
    assert result.outcome == "passed", result.text


def test_a_strict_kit_needs_a_power_loss_even_without_python_files(kit_of):
    kit = kit_of(render("state-machine", NAMES))
    del kit.python_files
    kit.waived_hooks = ("python_files",)
    result = run_kit(kit, only=lambda case: "m5_what_was_confirmed" in case)[0]
    assert result.outcome == "failed"
    assert 'name "power" in waived_hooks' in result.text


@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", MISTAKES)
def test_a_scaffold_passes_every_case_and_lacks_no_hook(kind, kit_of):
    results = run_kit(kit_of(scaffold(kind)))
    assert [result for result in results if result.outcome == "failed"] == []
    assert [result for result in results if result.is_not_shown and "\n " in result.text] == [], "a hook is missing"


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        pytest.param(kind, name, marks=() if name in SAMPLE else pytest.mark.process)
        for kind, mistakes in MISTAKES.items()
        for name in mistakes
    ],
)
@pytest.mark.thorough(unless="^storage-the file is not watched$")
def test_a_mistake_fails_its_case(kind, name, kit_of):
    mistake = MISTAKES[kind][name]
    results = run_kit(kit_of(planted(kind, mistake.edits)), only=lambda case: mistake.case in case)
    failures = [result.text for result in results if result.outcome == "failed"]
    print(*failures, sep="\n")
    assert failures, summary(results)
    assert "pytest-timeout" not in str(failures), "the kit has hung"
