"""Tests of the kit itself: correct adapters pass all cases, and each faulty one fails the case for its fault."""

from pathlib import Path

import msgspec
import pytest

from kit.conformance.wrong.log_storages import WRONG, Right, WrongLogStorage
from kit.conformance.wrong.snapshot_storages import WRONG_SNAPSHOTS, RightSnapshots, WrongSnapshots
from raftkit_core import testing
from raftkit_core.storage import file_snapshots
from raftkit_core.testing.conformance.kit import case_names, clause_of, clauses_of
from raftkit_core.testing.conformance.log_storage import FULL_IDENTITY
from raftkit_core.testing.run_kit import run_kit, summary


@pytest.mark.slow
@pytest.mark.thorough
def test_a_correct_log_storage_passes_every_case() -> None:
    results = run_kit(WrongLogStorage, only=lambda name: "a_long_log" not in name)  # which takes seconds
    assert [result for result in results if result.outcome == "failed"] == []
    skipped = {result.case for result in results if result.outcome == "skipped"}
    assert not skipped & set(WRONG.values()), summary(results)


@pytest.mark.claim("fault-G6")
@pytest.mark.parametrize("adapter", WRONG, ids=lambda adapter: adapter.__name__)
def test_a_wrong_log_storage_fails_the_case_that_names_its_fault(adapter: type[Right]) -> None:
    kit = type("Kit", (WrongLogStorage,), {"adapter": adapter})
    wanted = WRONG[adapter]
    results = run_kit(kit, only=lambda name: name == wanted)
    assert any(result.outcome == "failed" for result in results), f"{wanted} passes: {summary(results)}"
    assert all(result.clause or not result.number for result in results)


@pytest.mark.slow
def test_a_correct_snapshot_storage_passes_every_case() -> None:
    results = run_kit(WrongSnapshots, only=lambda name: "_n5_" not in name)  # which needs files
    assert [result for result in results if result.outcome != "passed"] == []


@pytest.mark.parametrize("adapter", WRONG_SNAPSHOTS, ids=lambda adapter: adapter.__name__)
def test_wrong_snapshots_fail_the_case_that_names_their_fault(adapter: type[RightSnapshots]) -> None:
    kit = type("Kit", (WrongSnapshots,), {"adapter": adapter})
    results = run_kit(kit, only=lambda name: name == WRONG_SNAPSHOTS[adapter])
    assert any(result.outcome == "failed" for result in results), summary(results)


@pytest.mark.needs("syncs of folders")
def test_snapshot_files_whose_folder_is_not_synced_at_open_fail(monkeypatch) -> None:
    make = file_snapshots.make_durable_folder
    monkeypatch.setattr(file_snapshots, "make_durable_folder", lambda folder: folder.exists() or make(folder))
    hooks = {"url": "file:snapshots", "python_files": True}
    [result] = run_kit(type("Kit", (testing.SnapshotStorageConformance,), hooks), only=lambda name: "_n5_" in name)
    assert result.outcome == "failed"
    assert "a start and a power loss" in result.text


def test_every_clause_has_cases_and_every_case_its_clause() -> None:
    kits = ("LogStorageConformance", "SnapshotStorageConformance", "NetworkConformance", "StateMachineConformance")
    for kit in (getattr(testing, name) for name in kits):
        clauses, names = set(clauses_of(kit.interface)), case_names(kit)
        found = {clause_of(name) for name in names} - {None}
        assert found == clauses, kit.__name__
        assert len(set(names)) == len(names)


def test_the_kit_tries_every_field_of_the_identity() -> None:
    fields = msgspec.structs.fields(FULL_IDENTITY)
    assert [each.name for each in fields if getattr(FULL_IDENTITY, each.name) == each.default] == []


def test_two_runs_never_use_the_same_name_on_a_server(tmp_path: Path) -> None:
    names = set()
    for kit in (testing.LogStorageConformance(), testing.LogStorageConformance()):
        with kit.in_folder(tmp_path):
            names.add(kit.new_place("server://host/{case}")[0])
    assert len(names) == 2


def test_the_kit_has_more_than_eighty_cases_of_storage() -> None:
    from raftkit_core.testing import LogStorageConformance, SnapshotStorageConformance

    assert len({*case_names(LogStorageConformance), *case_names(SnapshotStorageConformance)}) >= 80
